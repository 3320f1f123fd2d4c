"""Estimates whether other programs append at the same time as we do. Then sharing the appends pays.

Their records fill the offsets between two of our appends to a partition. That gives their rate, and so the number
of records that they store during one append of ours. A fixed rate would not do: on a slow machine, programs never
reach it as long as each appends by itself.
"""

from __future__ import annotations

from collections.abc import Sequence

from oncekeeper.log.port import Appended


class OtherWriters:
    """``appends``: how many appends are judged together."""

    def __init__(self, appends: int = 1) -> None:
        self._appends = appends
        self._samples: list[tuple[int, float, float]] = []  # others' records, in what time, and our duration
        self._ends: dict[int, tuple[int, float]] = {}  # by partition: after our last append, and its time

    def overlap(self, appended: Sequence[Appended], partitions: int, began_s: float, now_s: float) -> bool:
        """Notes an append to a topic with so many partitions. Returns whether at least one record of others is to
        be expected during it."""
        first = appended[0]
        end, then_s = self._ends.get(first.partition, (first.base, now_s))
        self._samples.append(((first.base - end) * partitions, now_s - then_s, now_s - began_s))
        for each in appended:
            self._ends[each.partition] = each.base + each.count, now_s
        if len(self._samples) < self._appends:
            return False
        others, watched_s, took_s = map(sum, zip(*self._samples, strict=True))
        self._samples.clear()
        if others * took_s / self._appends <= watched_s:
            return False
        self._ends.clear()  # or our next tasks, which the shared writer stores, would count as those of others
        return True
