"""A map from task ids to values, which stores neighbouring ids with an equal value as one entry.

The ledger (the replicated record of tasks) keeps task states, such as "claimed", in such a map. A *range id*
is a number, and consecutive ones are one *run*, of any length. One operation sets, reads or removes a run or any
part of it, without a loop over its ids. A *keyed id* (or *key*) is 16 bytes: the hash of an idempotency key, or
random. It has no neighbours, so each is an entry of its own. ``Ids`` is a batch of both kinds: runs as (start,
count), and then keys. A *span* is (how many ids in a row, their common value).

Range ids are stored in three parallel lists, ascending: the start of each run, its end (exclusive), its value. Runs
never overlap, none is empty, and two runs that touch have unequal values. So equal content has exactly one
representation, whatever the order of operations. Replicas can thus compare their maps by a hash of ``items``.

A *splice*, which inserts or deletes items in the middle, moves all later items of the three lists. That takes about
14 us at 100,000 runs. It takes widely scattered ids to produce so many runs, so the lists are not divided
into chunks. If one call changes many runs that lie near each other, they share one splice (``_section``).
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from heapq import merge
from itertools import groupby, islice
from operator import itemgetter

from oncekeeper.dedup.ids import Ids, TaskId

Runs = tuple[tuple[int, int], ...]
MANY_RUNS = 16
"""If ``set`` or ``remove`` gets at least this many runs, it copies the stored entries from the lowest to the
highest of these runs, changes the copy, and splices it in once. The number has a second use: if that copy would
have more than MANY_RUNS entries for each run of the call, it would cost more than it saves. Then the lists are
changed in place."""
_SORTED_AT_ONCE = 8192
"""How many keys one call of ``sorted`` gets in ``each_key``."""


class RunMap[V]:
    """Maps task ids to values. Values are compared with ``==`` and are never None."""

    def __init__(self) -> None:
        self._starts: list[int] = []
        """With ``_ends`` and ``_values``: the three parallel lists of the runs."""
        self._ends: list[int] = []
        self._values: list[V] = []
        self._keyed: dict[bytes, V] = {}
        """The value of each keyed id."""
        self._range_ids = 0
        """How many ids all runs have."""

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
        """Returns the values of ``ids`` in their order, as (count, value), with None for ids that have none.
        Neighbouring spans differ in value."""
        spans = self._read_runs(ids.runs)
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
        if len(ids.runs) < MANY_RUNS:
            self._write_runs(ids.runs, value)
        else:
            with self._section(ids.runs) as section:
                section._write_runs(ids.runs, value)
        if ids.keys:
            self._keyed.update(dict.fromkeys(ids.keys, value))

    def remove(self, ids: Ids) -> int:
        """Removes ``ids``, and returns how many of them had a value."""
        before = len(self)
        if len(ids.runs) < MANY_RUNS:
            self._cut_runs(ids.runs)
        else:
            with self._section(ids.runs) as section:
                section._cut_runs(ids.runs)
        if self._keyed:
            for key in ids.keys:
                self._keyed.pop(key, None)
        return before - len(self)

    def items(self) -> Iterator[tuple[Ids, V]]:
        """Yields all ids with their values in canonical order: runs ascending, then keys ascending.

        Keys that follow each other and have an equal value come as one batch."""
        return batches(self.each_run(), self.each_key())

    def each_run(self) -> Iterator[tuple[tuple[int, int], V]]:
        """Yields ((start, count), value), ascending."""
        for start, end, value in zip(self._starts, self._ends, self._values, strict=True):
            yield (start, end - start), value

    def each_key(self) -> Iterator[tuple[bytes, V]]:
        """Yields (key, value), ascending."""
        keys = iter(self._keyed)
        # No other thread can run during a call of ``sorted``, so each call gets only a part of the keys.
        parts = [sorted(islice(keys, _SORTED_AT_ONCE)) for _ in range(0, len(self._keyed), _SORTED_AT_ONCE)]
        for key in merge(*parts):
            yield key, self._keyed[key]

    def copy(self) -> RunMap[V]:
        """Returns a map that shares the values with this one. It is quick, because no loop runs in Python."""
        other: RunMap[V] = RunMap()
        other._splice(0, 0, self._starts, self._ends, self._values)
        other._keyed = self._keyed.copy()
        other._range_ids = self._range_ids
        return other

    @contextmanager
    def _section(self, runs: Runs) -> Iterator[RunMap[V]]:
        """Yields a small map with the stored entries from the lowest to the highest of these runs. The caller
        changes that map, and its entries then replace the original ones. So the later entries move only once. If
        there are too many such entries, yields this map itself."""
        low = bisect_left(self._ends, min(runs)[0])
        high = bisect_right(self._starts, max(map(sum, runs)))
        if high - low > MANY_RUNS * len(runs):  # the copies would cost more than they save
            yield self
            return
        section: RunMap[V] = RunMap()
        section._splice(0, 0, self._starts[low:high], self._ends[low:high], self._values[low:high])
        yield section
        self._splice(low, high, section._starts, section._ends, section._values)
        self._range_ids += section._range_ids  # the section's count began at 0: it is the net change

    def _read_runs(self, runs: Runs) -> list[tuple[int, V | None]]:
        spans: list[tuple[int, V | None]] = []
        starts = self._starts
        ends = self._ends
        values = self._values
        # The last ``alike`` ids all have the value ``last``, and are not in ``spans`` yet.
        alike = 0
        last = None
        for start, count in runs:
            at = bisect_right(ends, start)
            if at == len(starts) or starts[at] >= start + count:
                value = None
            elif starts[at] <= start and start + count <= ends[at]:
                value = values[at]
            else:
                if alike:
                    extend(spans, alike, last)
                self._read_run(start, start + count, spans)
                alike = 0
                continue
            if alike and value is not last:
                extend(spans, alike, last)
                alike = 0
            alike += count
            last = value
        if alike:
            extend(spans, alike, last)
        return spans

    def _write_runs(self, runs: Runs, value: V) -> None:
        for start, count in runs:
            if count > 0:
                self._write_run(start, start + count, value)

    def _cut_runs(self, runs: Runs) -> None:
        for start, count in runs:
            if count > 0:
                self._cut_run(start, start + count)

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
        starts = self._starts
        ends = self._ends
        values = self._values
        at = bisect_right(ends, start)
        if at < len(starts) and starts[at] < end:
            self._cut_run(start, end)
            at = bisect_right(ends, start)
        self._range_ids += end - start
        joins_next = at < len(starts) and starts[at] == end and values[at] == value
        if at and ends[at - 1] == start and values[at - 1] == value:
            ends[at - 1] = ends[at] if joins_next else end
            if joins_next:
                del starts[at], ends[at], values[at]
        elif joins_next:
            starts[at] = start
        else:
            starts.insert(at, start)
            ends.insert(at, end)
            values.insert(at, value)

    def _cut_run(self, start: int, end: int) -> None:
        starts = self._starts
        ends = self._ends
        values = self._values
        low = bisect_right(ends, start)
        if low < len(starts) and starts[low] < start:  # the head of this run stays
            if end < ends[low]:  # and its tail
                starts.insert(low + 1, end)
                ends.insert(low + 1, ends[low])
                values.insert(low + 1, values[low])
            self._range_ids -= min(end, ends[low]) - start
            ends[low] = start
            low += 1
        high = low
        while high < len(starts) and ends[high] <= end:
            self._range_ids -= ends[high] - starts[high]
            high += 1
        if high < len(starts) and starts[high] < end:
            self._range_ids -= end - starts[high]
            starts[high] = end
        if low < high:
            del starts[low:high], ends[low:high], values[low:high]

    def _splice(self, low: int, high: int, starts: list[int], ends: list[int], values: list[V]) -> None:
        self._starts[low:high] = starts
        self._ends[low:high] = ends
        self._values[low:high] = values


def batches[W](
    runs: Iterable[tuple[tuple[int, int], W]], keys: Iterable[tuple[bytes, W]]
) -> Iterator[tuple[Ids, W]]:
    """Yields (ids, value) for each run, and then for each group of successive keys with an equal value."""
    for run, value in runs:
        yield Ids((run,)), value
    for value, same in groupby(keys, itemgetter(1)):
        yield Ids((), tuple([key for key, _ in same])), value


def in_spans[W](values: Iterable[W]) -> list[tuple[int, W]]:
    """Returns (count, value) for each stretch of equal values."""
    return [(len([*same]), value) for value, same in groupby(values)]


def extend[W](spans: list[tuple[int, W]], count: int, value: W) -> None:
    """Appends ``count`` ids with ``value`` to the spans. The last span is extended if its value is equal."""
    if spans:
        last_count, last = spans[-1]
        if last is value or last == value:
            spans[-1] = (last_count + count, last)
            return
    spans.append((count, value))
