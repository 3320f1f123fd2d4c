"""Remembers when recent claims were asked for.

A *claim* is the right to run some tasks. Its *fence* is the index of the ledger's entry that has granted it. If a
claim's holder is lost, a check may look for the tasks' marks in a table. A missing mark proves something only if
that table is older than the claim. The time of the submit cannot show this for a task that is older than the table.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from operator import itemgetter
from typing import Final

STEP_MS: Final = 20
"""A claim that follows a noted one within this time gets no note of its own."""
NOTES_MAX: Final = 8192
"""Older notes are dropped. With synchronised clocks, these usually outlast the wait for a silent holder."""


class ClaimTimes:
    def __init__(self) -> None:
        self._notes: deque[tuple[int, int]] = deque(maxlen=NOTES_MAX)
        """(fence, wall clock), by fence. No claim from this fence until the next note was asked for earlier."""
        self._last_fence = 0  # of the last claim, noted or not

    def note(self, fence: int, wall_ms: int) -> None:
        """``wall_ms``: the clock of the node that asks; 0: unknown. Fences must not decrease."""
        is_same_entry = fence == self._last_fence  # then the earliest of its claims counts
        self._last_fence = fence
        if self._notes:
            _, last_ms = self._notes[-1]
            if last_ms <= wall_ms and (is_same_entry or wall_ms < last_ms + STEP_MS):
                return
        self._notes.append((fence, wall_ms))

    def not_before_ms(self, fence: int) -> int:
        """Returns a time before which no claim with this fence was asked for; 0: unknown."""
        at = bisect_right(self._notes, fence, key=itemgetter(0))
        return self._notes[at - 1][1] if at else 0
