"""The executed range ids: an exact set, stored like Roaring bitmaps (Lemire et al. 2016), and made for runs.

A *range id* is a task id that is a number, from a range that the cluster gave out. Other tasks have keyed ids
(dedup/ids.py), which are not kept here. A *run* is consecutive ids, as (start, count). A question about many ids is
answered in *spans*: (how many ids in a row, whether they are in the set). The ids are divided into containers of
65,536. What a container holds decides how it is stored:

- no id, or all ids: it needs no memory of its own. Neighbouring full containers share one entry of the map that
  holds the containers;
- few runs: an array of their bounds, ascending (start, end, start, end, …), with 8 bytes a run. So a client that
  took a range of ids and executed one of them costs some hundred bytes, and not 8 KB;
- many runs: a bitmap of 8 KB.

Adding or reading a run (start, count) works on the bounds of runs, or on many bits at once in C. So no Python loop
goes through a run id by id. The limits for going from an array to a bitmap and back (RUNS_MAX) are far apart, so
that a container does not keep changing its form. The bytes in a snapshot depend on a container's ids alone, not on
how it is stored, so equal sets give equal bytes.

A task that is never executed leaves a gap for ever, so an old cluster has many containers. A copy of the set shares
them. Before the set changes a shared container, it duplicates that container (copy on write). So another thread can
write a snapshot from the copied set, while ids are added to the original.
"""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from itertools import pairwise

from bitarray import bitarray
from bitarray.util import zeros

from oncekeeper.dedup.byte_reader import ByteReader
from oncekeeper.dedup.ids import RANGE_ID_MAX, Ids
from oncekeeper.dedup.runmap import RunMap, extend

CONTAINER_IDS = 1 << 16
RUNS_MAX = 512
"""A container with more runs than this becomes a bitmap. With half that many runs or fewer, a bitmap becomes an
array again."""

Spans = list[tuple[int, bool]]

_SHIFT = 16  # ``id >> _SHIFT`` is the index of the id's container
_LOW = CONTAINER_IDS - 1  # ``id & _LOW`` is its place in that container
# In a snapshot, each container begins with: its kind (_FULL, _RUNS or _BITMAP), its index, and its number of runs.
# For _FULL, the last number says how many full containers follow each other from that index on.
_ENTRY = struct.Struct("<BQQ")
_COUNT = struct.Struct("<Q")  # begins the snapshot: how many such entries follow
_FULL = 0
_RUNS = 1
_BITMAP = 2


class Container:
    """A block of 65,536 consecutive ids, of which at least one is in the set and one is not. ``FULL`` stands for
    every full container.

    The arguments ``low`` and ``high`` count from the container's first id."""

    __slots__ = ("bits", "bounds", "count", "run_count")

    def __init__(self) -> None:
        self.bounds = array("I")
        """Start and end (exclusive) of each run, ascending, counted from the container's first id."""
        self.bits: bitarray | None = None
        """One bit for each id, if the container is a bitmap; ``bounds`` is then empty. None while it is an
        array."""
        self.count = 0
        """How many of its ids are in the set."""
        self.run_count = 0
        """How many runs these ids form."""

    def copy(self) -> Container:
        other = Container()
        other.bounds = self.bounds[:]
        other.bits = None if self.bits is None else self.bits.copy()
        other.count = self.count
        other.run_count = self.run_count
        return other

    def add(self, low: int, high: int) -> int:
        """Adds ``low .. high - 1``, and returns how many of these ids were new."""
        new = self._add_to_bounds(low, high) if self.bits is None else self._add_to_bits(self.bits, low, high)
        self.count += new
        return new

    def read(self, low: int, high: int, spans: Spans) -> None:
        """Appends to ``spans`` which of ``low .. high - 1`` are in the set."""
        if self.bits is None:
            bounds = self.bounds
            at = bisect_right(bounds, low)
            while low < high:
                stop = min(high, bounds[at]) if at < len(bounds) else high
                extend(spans, stop - low, at % 2 == 1)
                low = stop
                at += 1
            return
        inside = self.bits[low]
        while low < high:
            stop = self.bits.find(not inside, low, high)
            stop = high if stop < 0 else stop
            extend(spans, stop - low, bool(inside))
            low = stop
            inside = not inside

    def has(self, low: int) -> bool:
        return bisect_right(self.bounds, low) % 2 == 1 if self.bits is None else bool(self.bits[low])

    def as_bounds(self) -> array[int]:
        if self.bits is None:
            return self.bounds
        bounds = array("I")
        at = self.bits.find(1)
        while at >= 0:
            end = self.bits.find(0, at)
            end = CONTAINER_IDS if end < 0 else end
            bounds.append(at)
            bounds.append(end)
            at = self.bits.find(1, end)
        return bounds

    def as_bits(self) -> bitarray:
        if self.bits is not None:
            return self.bits
        bits = zeros(CONTAINER_IDS, endian="little")
        for start, end in zip(self.bounds[::2], self.bounds[1::2], strict=True):
            bits[start:end] = 1
        return bits

    def settle_form(self) -> None:
        """Changes from the array to a bitmap or back, if the number of runs has passed the limit for that."""
        if self.bits is None and self.run_count > RUNS_MAX:
            self.bits = self.as_bits()
            self.bounds = array("I")
        elif self.bits is not None and self.run_count <= RUNS_MAX // 2:
            self.bounds = self.as_bounds()
            self.bits = None

    def _add_to_bounds(self, low: int, high: int) -> int:
        bounds = self.bounds
        # The new run replaces all bounds in [low, high]. Bounds at an even index are starts, at an odd index ends.
        # If ``first`` is odd, a run that starts before low reaches or touches it, and is extended; if it is even,
        # low becomes a start. Likewise, high becomes an end only if ``last`` is even.
        first = bisect_left(bounds, low)
        last = bisect_right(bounds, high)
        if first % 2 and last == first + 1:  # the usual case: a run grows at its end
            new = high - bounds[first]
            bounds[first] = high
            return new
        gone = bounds[first:last]
        came = array("I")
        if first % 2 == 0:
            came.append(low)
        if last % 2 == 0:
            came.append(high)
        bounds[first:last] = came
        self.run_count = len(bounds) // 2
        # Count the new ids. The number of ids in some runs is the sum of their ends minus the sum of their starts.
        # ``after`` is that difference for the added bounds. ``before`` is that for the removed ones, but has the
        # wrong sign if they begin with an end.
        before = sum(gone[1::2]) - sum(gone[::2])
        after = (high if last % 2 == 0 else 0) - (low if first % 2 == 0 else 0)
        return after - (before if first % 2 == 0 else -before)

    def _add_to_bits(self, bits: bitarray, low: int, high: int) -> int:
        if high - low == 1 and 0 < low < _LOW and not bits[low]:  # usual in a bitmap of scattered ids
            bits[low] = 1
            self.run_count += 1 - bits[low - 1] - bits[high]
            return 1
        new = high - low - bits.count(1, low, high)
        if new:
            # Count runs by their starts. The runs that start in [low, high] are joined with the new ids, so their
            # starts go. ``low`` becomes a start, unless the set has low - 1.
            self.run_count += (0 if low and bits[low - 1] else 1) - self._starts_in(bits, low, high)
            bits[low:high] = 1
        return new

    @staticmethod
    def _starts_in(bits: bitarray, low: int, high: int) -> int:
        """Returns how many runs start in ``low .. high``.

        A run that starts at ``high`` counts, because adding ``low .. high - 1`` joins it to the new run."""
        window = bits[low : high + 1]
        before = bits[low - 1 : high] if low else bitarray("0", endian="little") + bits[: min(high, _LOW)]
        return (window & ~before[: len(window)]).count()


FULL = Container()
"""Stands for every container of which all ids are in the set. It is never changed, and its fields are those of an
empty container, so test for it with ``is``."""


class RangeSet:
    """A set of range ids to which runs are added."""

    def __init__(self) -> None:
        self._containers: RunMap[Container] = RunMap()
        """The containers that are not empty, by index: an id divided by CONTAINER_IDS. A ``RunMap`` takes these
        indexes as its ids, and stores neighbouring ones with the same container (FULL) as one entry."""
        self._own: dict[int, Container] = {}
        """The containers known to be shared with no copy of the set, by index. Any other is copied before it is
        changed."""
        self.count = 0
        """How many ids are in the set."""

    def __contains__(self, task_id: int) -> bool:
        container = self._containers.get(task_id >> _SHIFT)
        return container is not None and (container is FULL or container.has(task_id & _LOW))

    @property
    def containers(self) -> int:
        """How many containers are stored. Neighbouring full ones count as one."""
        return self._containers.runs

    @staticmethod
    def check(runs: Iterable[tuple[int, int]]) -> None:
        """Raises ValueError if one of ``runs`` is empty or has ids outside 1 .. RANGE_ID_MAX."""
        for start, count in runs:
            if start < 1 or count < 1 or start + count - 1 > RANGE_ID_MAX:
                raise ValueError(f"start={start}, count={count}: a run holds ids from 1 to {RANGE_ID_MAX}")

    def add(self, start: int, count: int) -> int:
        """Adds a run, which must pass ``check``. Returns how many of its ids were new."""
        end = start + count
        index = start >> _SHIFT
        low = start & _LOW
        if low + count <= CONTAINER_IDS:
            new = self._add_within(index, low, low + count)
        else:
            last = end >> _SHIFT
            high = end & _LOW
            new = 0
            if low:
                new += self._add_within(index, low, CONTAINER_IDS)
                index += 1
            if index < last:
                new += self._fill(index, last - index)
            if high:
                new += self._add_within(last, 0, high)
        self.count += new
        return new

    def spans(self, runs: Iterable[tuple[int, int]]) -> Spans:
        """Returns which ids of the runs are in the set, in their order."""
        spans: Spans = []
        index = -1
        container = None
        for start, count in runs:
            if count != 1:
                self.read(start, count, spans)
                continue
            if start >> _SHIFT != index:
                index = start >> _SHIFT
                container = self._containers.get(start >> _SHIFT)
            extend(spans, 1, container is not None and (container is FULL or container.has(start & _LOW)))
        return spans

    def read(self, start: int, count: int, spans: Spans) -> None:
        """Appends to ``spans`` which ids of this run are in the set."""
        if count < 1:
            return
        end = start + count
        index = start >> _SHIFT
        if (end - 1) >> _SHIFT == index:
            self._read_within(self._containers.get(index), start & _LOW, count, spans)
            return
        containers = Ids(((index, ((end - 1) >> _SHIFT) - index + 1),))
        for number, container in self._containers.spans(containers):
            stop = min(end, (index + number) << _SHIFT)
            self._read_within(container, start & _LOW, stop - start, spans)
            start = stop
            index += number

    def copy(self) -> RangeSet:
        other = RangeSet()
        other._containers = self._containers.copy()
        other.count = self.count
        self._own.clear()
        return other

    def snapshot(self) -> Iterator[bytes]:
        """Yields the set's bytes for ``restore``, in pieces. Equal sets give equal bytes."""
        yield _COUNT.pack(self._containers.runs)
        for (index, number), container in self._containers.each_run():
            if container is FULL:
                yield _ENTRY.pack(_FULL, index, number)
            elif container.run_count <= RUNS_MAX:
                yield _ENTRY.pack(_RUNS, index, container.run_count)
                yield struct.pack(f"<{2 * container.run_count}I", *container.as_bounds())
            else:
                yield _ENTRY.pack(_BITMAP, index, container.run_count)
                yield container.as_bits().tobytes()

    @classmethod
    def restore(cls, data: ByteReader) -> RangeSet:
        """Reads a set. Raises ValueError on damaged bytes."""
        ranges = cls()
        (entries,) = data.unpack(_COUNT)
        next_index = 0
        for _ in range(entries):
            kind, index, number = data.unpack(_ENTRY)
            if index < next_index or (index + 1) << _SHIFT > RANGE_ID_MAX + 1:
                raise ValueError(f"container {index} is out of order or beyond the last id")
            if kind == _FULL:
                if number < 1 or (index + number) << _SHIFT > RANGE_ID_MAX + 1:
                    raise ValueError(f"{number} full containers from {index} cannot be")
                ranges._containers.set(Ids(((index, number),)), FULL)
                ranges.count += number << _SHIFT
                next_index = index + number
                continue
            container = _read_container(kind, number, data)
            ranges._containers.set(Ids(((index, 1),)), container)
            ranges.count += container.count
            next_index = index + 1
        if 0 in ranges:
            raise ValueError("0 is not a range id")
        return ranges

    @staticmethod
    def _read_within(container: Container | None, low: int, count: int, spans: Spans) -> None:
        if container is None or container is FULL:
            extend(spans, count, container is FULL)
        else:
            container.read(low, low + count, spans)

    def _add_within(self, index: int, low: int, high: int) -> int:
        container = self._own.get(index)
        if container is None:
            shared = self._containers.get(index)
            if shared is FULL:
                return 0
            container = self._own[index] = Container() if shared is None else shared.copy()
            self._containers.set(Ids(((index, 1),)), container)
        new = container.add(low, high)
        if container.count == CONTAINER_IDS:
            self._containers.set(Ids(((index, 1),)), FULL)
            del self._own[index]
        elif new:
            container.settle_form()
        return new

    def _fill(self, index: int, number: int) -> int:
        """Adds all ids of ``number`` containers from ``index`` on. Returns how many of these ids were new."""
        known = 0
        containers = Ids(((index, number),))
        for count, container in self._containers.spans(containers):
            if container is FULL:
                known += count << _SHIFT
            elif container is not None:
                known += container.count
        self._containers.set(containers, FULL)
        self._own.clear()  # FULL may have replaced some of these containers
        return (number << _SHIFT) - known


def _read_container(kind: int, run_count: int, data: ByteReader) -> Container:
    container = Container()
    container.run_count = run_count
    if kind == _RUNS and 1 <= run_count <= RUNS_MAX:
        bounds = struct.unpack(f"<{2 * run_count}I", data.take(8 * run_count))
        if bounds[-1] > CONTAINER_IDS or any(a >= b for a, b in pairwise(bounds)):
            raise ValueError("the runs of a container are not ascending")
        container.bounds = array("I", bounds)
        container.count = sum(bounds[1::2]) - sum(bounds[::2])
    elif kind == _BITMAP and run_count > RUNS_MAX:
        container.bits = bitarray(endian="little")
        container.bits.frombytes(data.take(CONTAINER_IDS // 8))
        container.count = container.bits.count()
        if Container._starts_in(container.bits, 0, CONTAINER_IDS) != run_count:
            raise ValueError(f"a bitmap does not have the {run_count} runs that it should")
    else:
        raise ValueError(f"a container of kind {kind} with {run_count} runs cannot be")
    if container.count == CONTAINER_IDS:
        raise ValueError("a full container is not marked as full")
    return container
