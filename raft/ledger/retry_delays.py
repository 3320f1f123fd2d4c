"""Keeps the next attempt of a task from starting before its delay is over.

The *ledger* is the replicated record of tasks, and a *claim* is its grant to run one. It counts the delay by its
own clock, which no wrong wall clock can move. But that clock moves in steps of up to ``advance_ms_max``, and a step
that comes after the failure may add time from before it. By that clock alone, the delay would end too soon.

So the ledger also notes when the delay ends by the wall clock, and compares that with the wall clock of the node
that asks for the claim. It does so only while its own clock leaves a doubt. A wrong wall clock can therefore make
the attempt early or late by no more than UNSURE_STEPS steps.
"""

from __future__ import annotations

from typing import Final

from oncekeeper.dedup.claims import Waiting
from oncekeeper.raft.ledger.state import LedgerState

WHOLE_DELAYS_SINCE: Final = 8
"""The first version of the ledger's rules that notes the end of a delay by the wall clock."""
UNSURE_STEPS: Final = 2
"""How many steps after a failure may add time from before it: one that the leader had measured already, but that
was not applied yet, and the one that it was measuring."""


def waiting_after(state: LedgerState, fence: int, attempt: int, delay_ms: int, how: str) -> Waiting:
    """Returns the state of a task whose next ``attempt`` may start after ``delay_ms``. ``fence`` names its last
    claim, and ``how`` says why it waits."""
    is_noted = delay_ms and state.wall_ms and state.version >= WHOLE_DELAYS_SINCE
    due_wall_ms = state.wall_ms + delay_ms if is_noted else 0
    return Waiting(fence, attempt, state.now_ms + delay_ms, how, state.now_ms, due_wall_ms)


def delay_left_ms(state: LedgerState, waiting: Waiting, wall_ms: int) -> int:
    """For a task that is due by the ledger's clock: returns how much longer it must wait. ``wall_ms``: the wall
    clock of the node that asks for its claim; with 0, it need not wait."""
    if not (waiting.due_wall_ms and wall_ms):
        return 0
    sure_ms = waiting.due_ms + UNSURE_STEPS * state.settings.advance_ms_max
    return max(0, min(waiting.due_wall_ms - wall_ms, sure_ms - state.now_ms))
