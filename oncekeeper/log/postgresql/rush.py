"""Decides when a writer leaves out its notifications, because the log grows so quickly that nodes poll anyway.

Containers have no shared writer, and a notification costs about a fifth of a single submit. So in a *rush*, a
writer sends only the notification RUSH, whenever an append ends more than COVERED_S after the last one. A listener
polls for at least that long after it has got one, or may have missed one (listener.py).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from math import inf
from typing import Final

RUSH: Final = "rush"
COVERED_S: Final = 0.1
SPAN_S: Final = 0.2
TASKS_A_SECOND_MIN: Final = 500
OWN_A_SECOND_MIN: Final = 30
"""A writer with fewer appends would save little."""


class Rush:
    def __init__(self, ends: Callable[[], Mapping[int, int]]) -> None:
        """``ends`` returns the partitions' ends, as far as this process has seen them."""
        self._ends = ends
        self._former: Mapping[int, int] = {}
        self._since_s = self.told_s = -inf
        self._appends = 0
        self._is_on = False

    def count(self, now_s: float) -> bool:
        """Counts an append that begins now. Returns whether it is part of a rush."""
        self._appends += 1
        if (span_s := now_s - self._since_s) >= SPAN_S:
            ends = self._ends()
            tasks = sum(ends[partition] - end for partition, end in self._former.items())
            self._is_on = tasks >= TASKS_A_SECOND_MIN * span_s and self._appends >= OWN_A_SECOND_MIN * span_s
            self._former = ends
            self._since_s = now_s
            self._appends = 0
        return self._is_on
