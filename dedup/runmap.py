"""A map from task ids to values, which stores neighbouring ids with an equal value as one entry.

The ledger keeps the state of every task that is neither new nor executed in such a map. A batch of 1,000
neighbouring range ids is a run: it is set, read and removed with a bisection and one splice, not with 1,000 steps.
Keyed ids have no neighbours, so each of them is an entry of its own.

Range ids are stored in three parallel lists, ascending: the start of each run, its end (exclusive), its value.
Runs never overlap, none is empty, and two runs that touch have unequal values. So equal content has exactly one
representation, whatever the order of operations, and ``items`` may feed a digest that replicas compare.

A splice moves the tails of three lists. That takes about 14 us at 100,000 runs. Only ids that are scattered one by
one produce so many runs, so the lists are not divided into chunks.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from typing import Generic, TypeVar

from oncekeeper.dedup.ids import Ids, TaskId

V = TypeVar("V")
W = TypeVar("W")


class RunMap(Generic[V]):
    """Maps task ids to values. Values are compared with ``==`` and are never None."""

    def __init__(self) -> None:
        self._starts: list[int] = []
        self._ends: list[int] = []
        self._values: list[V] = []
        self._keyed: dict[bytes, V] = {}
        self._range_ids = 0

    def __len__(self) -> int:
        """How many ids have a value."""
        return self._range_ids + len(self._keyed)

    @property
    def runs(self) -> int:
        """How many entries are stored: one for each run of range ids, one for each keyed id."""
        return len(self._starts) + len(self._keyed)

    def get(self, task_id: TaskId) -> V | None:
        if isinstance(task_id, bytes):
            return self._keyed.get(task_id)
        at = bisect_right(self._starts, task_id) - 1
        if at >= 0 and task_id < self._ends[at]:
            return self._values[at]
        return None

    def spans(self, ids: Ids) -> list[tuple[int, V | None]]:
        """Returns the values of ``ids`` in their order, as (count, value). Neighbouring spans differ in value."""
        spans: list[tuple[int, V | None]] = []
        for start, count in ids.runs:
            self._read_run(start, start + count, spans)
        if not ids.keys:
            return spans
        if not self._keyed:
            extend(spans, len(ids.keys), None)
            return spans
        values = list(map(self._keyed.get, ids.keys))
        if values.count(values[0]) == len(values):  # the usual case, and much faster than the loop
            extend(spans, len(values), values[0])
            return spans
        for value in values:
            extend(spans, 1, value)
        return spans

    def set(self, ids: Ids, value: V) -> None:
        """Gives every id of ``ids`` this value, whatever value it had before."""
        for start, count in ids.runs:
            if count > 0:
                self._write_run(start, start + count, value)
        if ids.keys:
            self._keyed.update(dict.fromkeys(ids.keys, value))

    def remove(self, ids: Ids) -> int:
        """Removes ``ids``, and returns how many of them had a value."""
        before = len(self)
        for start, count in ids.runs:
            if count > 0:
                self._cut_run(start, start + count)
        if self._keyed:
            for key in ids.keys:
                self._keyed.pop(key, None)
        return before - len(self)

    def items(self) -> Iterator[tuple[Ids, V]]:
        """Yields all ids with their values in canonical order: runs ascending, then keys ascending.

        Keys that follow each other and have an equal value come as one batch."""
        for start, end, value in zip(self._starts, self._ends, self._values, strict=True):
            yield Ids(((start, end - start),)), value
        group: list[bytes] = []
        group_value: V | None = None
        for key in sorted(self._keyed):
            value = self._keyed[key]
            if group and group_value is not None and group_value != value:
                yield Ids((), tuple(group)), group_value
                group = []
            group.append(key)
            group_value = value
        if group and group_value is not None:
            yield Ids((), tuple(group)), group_value

    def _read_run(self, start: int, end: int, spans: list[tuple[int, V | None]]) -> None:
        at = bisect_right(self._ends, start)
        while start < end:
            if at == len(self._starts) or self._starts[at] >= end:
                extend(spans, end - start, None)
                return
            if self._starts[at] > start:
                extend(spans, self._starts[at] - start, None)
                start = self._starts[at]
            stop = min(end, self._ends[at])
            extend(spans, stop - start, self._values[at])
            start = stop
            at += 1

    def _write_run(self, start: int, end: int, value: V) -> None:
        self._range_ids += end - start
        # Runs low .. high - 1 overlap or touch [start, end). The new run replaces them, together with the parts of
        # the first and the last one that lie outside of it.
        low = bisect_left(self._ends, start)
        high = bisect_right(self._starts, end)
        if low >= high:  # no neighbour, which is usual for single submits
            self._starts.insert(low, start)
            self._ends.insert(low, end)
            self._values.insert(low, value)
            return
        starts, ends, values = [start], [end], [value]
        for at in range(low, high):
            self._range_ids -= max(0, min(end, self._ends[at]) - max(start, self._starts[at]))
        first_start, first_value = self._starts[low], self._values[low]
        last_end, last_value = self._ends[high - 1], self._values[high - 1]
        if first_start < start:
            if first_value == value:
                starts[0] = first_start
            else:
                starts.insert(0, first_start)
                ends.insert(0, start)
                values.insert(0, first_value)
        if last_end > end:
            if last_value == value:
                ends[-1] = last_end
            else:
                starts.append(end)
                ends.append(last_end)
                values.append(last_value)
        self._splice(low, high, starts, ends, values)

    def _cut_run(self, start: int, end: int) -> None:
        low = bisect_right(self._ends, start)
        high = bisect_left(self._starts, end)
        if low >= high:
            return
        if self._starts[low] == start and self._ends[low] == end:  # the usual case: exactly one run goes
            self._range_ids -= end - start
            del self._starts[low], self._ends[low], self._values[low]
            return
        for at in range(low, high):
            self._range_ids -= min(end, self._ends[at]) - max(start, self._starts[at])
        starts: list[int] = []
        ends: list[int] = []
        values: list[V] = []
        if self._starts[low] < start:
            starts.append(self._starts[low])
            ends.append(start)
            values.append(self._values[low])
        if self._ends[high - 1] > end:
            starts.append(end)
            ends.append(self._ends[high - 1])
            values.append(self._values[high - 1])
        self._splice(low, high, starts, ends, values)

    def _splice(self, low: int, high: int, starts: list[int], ends: list[int], values: list[V]) -> None:
        self._starts[low:high] = starts
        self._ends[low:high] = ends
        self._values[low:high] = values


def extend(spans: list[tuple[int, W]], count: int, value: W) -> None:
    """Appends ``count`` ids with ``value`` to the spans. The last span is extended if its value is equal."""
    if spans:
        last_count, last = spans[-1]
        if last is value or last == value:
            spans[-1] = (last_count + count, last)
            return
    spans.append((count, value))
