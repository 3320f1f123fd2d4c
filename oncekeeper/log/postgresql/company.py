"""Tells from the places of a writer's own tasks whether others append at the same time (pure).

The gap between two of its appends to a partition has the tasks of others. By Little's law, their rate times the
duration of an append is the number of appends that are under way beside its own.
"""

from __future__ import annotations

from typing import Final

APPENDS: Final = 32
"""So many appends are judged together."""


class Company:
    def __init__(self, partitions: int) -> None:
        self.is_there = False
        self._partitions = partitions
        self._last: dict[int, tuple[int, float]] = {}
        self._appends = self._others = 0
        self._watched_s = self._took_s = 0.0

    def appended(self, partition: int, base: int, end: int, began_s: float, now_s: float) -> None:
        former_end, former_s = self._last.get(partition, (base, now_s))
        self._last[partition] = end, now_s
        self._appends += 1
        self._others += base - former_end
        self._watched_s += now_s - former_s
        self._took_s += now_s - began_s
        self.is_there = False
        if self._appends == APPENDS:
            self.is_there = self._others * self._partitions * self._took_s / APPENDS > self._watched_s
            self._appends = self._others = 0
            self._watched_s = self._took_s = 0.0
            if self.is_there:
                self._last.clear()  # the next gaps would have its own tasks, which the shared writer stores
