"""Keeps track of which offsets of a partition are *settled*: their tasks have ended or are stored elsewhere, and
need not be read again (no I/O).

Tasks settle out of order. The *position* is the lowest offset that is not settled.

A node that lacks memory for some tasks leaves them in the log, to read them again later. Their offsets count as
settled here, too, until ``reopen``. So this position may lie beyond them. node/coordinator/base/partitions.py lists
such tasks itself, and never commits an offset beyond the first of them."""

from __future__ import annotations

from bisect import bisect_left


class Offsets:
    """The settled offsets of one partition. At first, these are the offsets below the given ``position``.

    It keeps the settled intervals above the position, merged: its size grows with the gaps, not with the tasks.
    """

    def __init__(self, position: int) -> None:
        self.position = position
        """All offsets below this one are settled; this one is not."""
        self.settled_above = 0
        """How many offsets above the position are settled. The caller subtracts them when it counts the tasks that
        it has read and still has in memory."""
        self._starts: list[int] = []
        """With ``_ends`` (exclusive): the intervals of settled offsets above the position, ascending."""
        self._ends: list[int] = []

    def settle(self, start: int, count: int) -> bool:
        """Marks ``count`` offsets from ``start`` on as settled. Returns whether the position moved."""
        end = start + count
        if end <= self.position:
            return False
        start = max(start, self.position)
        # All intervals that touch [start, end] become one.
        low = bisect_left(self._ends, start)
        high = low
        while high < len(self._starts) and self._starts[high] <= end:
            self.settled_above -= self._ends[high] - self._starts[high]
            start = min(start, self._starts[high])
            end = max(end, self._ends[high])
            high += 1
        if start == self.position:
            del self._starts[:high], self._ends[:high]
            self.position = end
            return True
        self._starts[low:high] = [start]
        self._ends[low:high] = [end]
        self.settled_above += end - start
        return False

    def has(self, offset: int) -> bool:
        return self.has_all(offset, offset + 1)

    def has_all(self, start: int, end: int) -> bool:
        """Whether all offsets from ``start`` to ``end`` (exclusive) are settled."""
        at = bisect_left(self._ends, end)
        return end <= self.position or (at < len(self._starts) and self._starts[at] <= start)

    def reopen(self, start: int, count: int) -> None:
        """Takes ``settle`` back for ``count`` offsets from ``start`` on, which must all be settled."""
        end = start + count
        if start < self.position:
            at = 0
            until = self.position
            self.position = start
            self.settled_above += until - end
        else:
            at = bisect_left(self._ends, end)
            until = self._ends[at]
            self.settled_above -= count
            if self._starts[at] < start:
                self._ends[at] = start
                at += 1
            else:
                del self._starts[at], self._ends[at]
        if end < until:
            self._starts.insert(at, end)
            self._ends.insert(at, until)
