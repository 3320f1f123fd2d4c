"""Sets of task ids in which a run of a million numbers is one entry (no I/O)."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator

from oncekeeper.dedup.ids import Ids, TaskId, joined

_SHORT = 8  # the ids of a run up to this length are indexed one by one


class IdSet:
    """The union of some Ids. It never changes."""

    def __init__(self, parts: Iterable[Ids]) -> None:
        parts = list(parts)
        runs = joined(run for part in parts for run in part.runs)
        self._keys = dict.fromkeys(key for part in parts for key in part.keys)
        self._ends = [start + count for start, count in runs]
        self.ids = Ids(runs, tuple(self._keys))
        self.size = len(self.ids)

    def __contains__(self, task_id: TaskId) -> bool:
        return task_id in self._keys if isinstance(task_id, bytes) else any(self.within(task_id, 1))

    def within(self, start: int, count: int) -> Iterator[tuple[int, int]]:
        """Yields the parts of a run that are in this set."""
        for at in range(bisect_right(self._ends, start), len(self._ends)):
            first = max(self.ids.runs[at][0], start)
            if first >= start + count:
                return
            yield first, min(self._ends[at], start + count) - first

    def common(self, ids: Ids) -> Ids:
        """Returns those of ``ids`` that are in this set."""
        runs = tuple(part for run in ids.runs for part in self.within(*run))
        return Ids(runs, tuple(key for key in ids.keys if key in self._keys))

    def others(self, ids: Ids) -> Ids:
        """Returns those of ``ids`` that are not in this set."""
        runs: list[tuple[int, int]] = []
        for start, count in ids.runs:
            at = start
            for first, length in (*self.within(start, count), (start + count, 0)):
                if at < first:
                    runs.append((at, first - at))
                at = first + length
        return Ids(tuple(runs), tuple(key for key in ids.keys if key not in self._keys))


class ByIds[T]:
    """Values that each belong to some ids."""

    def __init__(self) -> None:
        self._singles: dict[TaskId, list[T]] = {}
        self._runs: dict[tuple[int, int], list[T]] = {}

    def add(self, ids: Ids, value: T) -> None:
        for key in ids.keys:
            self._singles.setdefault(key, []).append(value)
        for start, count in ids.runs:
            if count > _SHORT:
                self._runs.setdefault((start, count), []).append(value)
                continue
            for number in range(start, start + count):
                self._singles.setdefault(number, []).append(value)

    def of(self, wanted: IdSet) -> list[T]:
        """Returns each value that belongs to at least one of these ids."""
        if wanted.size < len(self._singles):
            found = [self._singles.get(each, []) for each in wanted.ids]
        else:
            found = [values for each, values in self._singles.items() if each in wanted]
        found += [values for run, values in self._runs.items() if any(wanted.within(*run))]
        return list({id(value): value for values in found for value in values}.values())
