"""Remembers when recent claims were asked for.

A *claim* is the right to run some tasks. Its *fence* is the index of the Raft entry that has granted it. A handler
can write a *mark* into a table of the user's database, in one transaction with its effect. If the node that runs
the task is lost, a missing mark proves "no effect", but only if the table has kept all marks since the attempt
began. An attempt begins after its claim. So the claim's time can show that the table is old enough, even if the
task was submitted before the table was made. Nodes rely on that only for a task's first attempt. After several
attempts, they use the time of the submit.

A *note* is a fence with such a time. Snapshots of the replicated state lack the notes, so a node knows only the
claims whose Raft entries it has applied itself.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from operator import itemgetter
from typing import Final

STEP_MS: Final = 20
"""To save memory, a claim gets no note of its own if it comes less than STEP_MS after the last note's time. That
time is a close enough lower bound. A claim with an earlier time, as from a node with a slower clock, always gets
one."""
NOTES_MAX: Final = 8192
"""The most notes that are kept; the oldest go first. With synchronised clocks, they cover about 160 seconds of
constant claims. A note is needed until a lost node's tasks have been checked for an effect. If it is gone by then,
nodes use the time of the task's submit."""


class ClaimTimes:
    def __init__(self) -> None:
        self._notes: deque[tuple[int, int]] = deque(maxlen=NOTES_MAX)
        """(fence, wall clock in ms), sorted by fence. The time is a lower bound for all claims from this fence up
        to the next note's; 0: unknown."""
        self._last_fence = 0  # the fence of the last claim, even if that got no note

    def note(self, fence: int, wall_ms: int) -> None:
        """Records a claim. Fences must not decrease from call to call. ``wall_ms``: the wall clock of the node that
        asks for the claim; 0: unknown. A recovery from a backup passes 0, because it claims tasks whose attempts
        began earlier. Nodes take that 0 as a sign that a claim may be a recovery's
        (node/coordinator/base/older_attempts.py)."""
        is_same_entry = fence == self._last_fence  # of an entry's claims, the earliest time counts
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
