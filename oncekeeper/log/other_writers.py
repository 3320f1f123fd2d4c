"""Estimates whether other programs append at the same time as we do. Then sharing the appends pays.

Their records fill the offsets between two of our appends to a partition. That gives their rate, and so the number
of records that they store during one append of ours. A fixed rate would not do: on a slow machine, programs never
reach it as long as each appends by itself.
"""

from __future__ import annotations

from collections.abc import Sequence

from oncekeeper.log.port import Appended

_NONE = (
    0,
    0,
    0.0,
    0.0,
)  # our appends, records of others, in what time these came, and how long our appends took


class OtherWriters:
    """``appends``: how many appends are judged together. Fewer suffice if they have met as many records of
    others."""

    def __init__(self, appends: int = 1) -> None:
        self._appends = appends
        self._sums = _NONE
        self._ends: dict[int, tuple[int, float]] = {}  # by partition: after our last append, and its time

    def overlap(self, appended: Sequence[Appended], partitions: int, began_s: float, now_s: float) -> bool:
        """Notes an append to a topic with so many partitions. Returns whether at least one record of others is to
        be expected during it."""
        first = appended[0]
        end, then_s = self._ends.get(first.partition, (first.base, now_s))
        count, others, watched_s, took_s = self._sums
        others += (first.base - end) * partitions
        watched_s += now_s - then_s
        took_s += now_s - began_s
        for each in appended:
            self._ends[each.partition] = each.base + each.count, now_s
        if others * took_s / self._appends <= watched_s:
            self._sums = (count + 1, others, watched_s, took_s) if count + 1 < self._appends else _NONE
            return False
        self._sums = _NONE
        self._ends.clear()  # or our next tasks, which the shared writer stores, would count as those of others
        return True
