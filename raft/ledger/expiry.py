"""Keeps the time from which a postponed task's expiry counts.

A task *expires*, and is cancelled, if it waits for longer than its handler's option ``expires`` after it was due.
If it was postponed, by a *reschedule* or a long delay before a retry, its message in the task log still has the
former time. The new one stands in its *row* in the log's store of waiting tasks, and is overwritten there if the
task then waits for something else, such as a paused queue. So nodes copy that time into the *ledger*, the
replicated record of tasks, which keeps it until the task is executed, cancelled or forgotten.
"""

from __future__ import annotations

from oncekeeper.dedup.claims import OpenClaim, Waiting, cut
from oncekeeper.dedup.ids import Ids
from oncekeeper.dedup.suspects import Suspect
from oncekeeper.raft.ledger.answers import Done, Outcome
from oncekeeper.raft.ledger.commands import PutOffExpiry
from oncekeeper.raft.ledger.id_checks import check_ids, check_room
from oncekeeper.raft.ledger.input_checks import check_number, reject
from oncekeeper.raft.ledger.leaps import TIME_MS_MAX
from oncekeeper.raft.ledger.state import LedgerState
from oncekeeper.raft.ledger.transitions import move


def put_off_expiry(state: LedgerState, command: PutOffExpiry) -> Done:
    """Notes the times of tasks that have not ended. A later time that the ledger has already stays."""
    total = 0
    for ids, from_ms in command.times:
        total += check_ids(state, "times.ids", ids)
        check_number("times.from_ms", from_ms, 1, TIME_MS_MAX)
        check_room(state, "times.ids", ids)
    if total > state.settings.command_ids_max:
        reject(f"times: {total} ids are too many: command_ids_max={state.settings.command_ids_max}")
    for ids, from_ms in command.times:
        for part, _, value in state.parts(ids):
            if isinstance(value, Waiting | OpenClaim | Suspect):
                _put_off(state, part, from_ms)
            elif value is None:
                for fresh, count, outcome in state.unknown(part):
                    if outcome is Outcome.NEW:
                        # The time is dropped together with the task's state, so the task needs one. It gets the
                        # state that a reschedule leaves, in which it may be claimed at once.
                        move(state, fresh, count, None, Waiting(0, 1, state.now_ms, "held", state.now_ms))
                        _put_off(state, fresh, from_ms)
    return Done()


def _put_off(state: LedgerState, ids: Ids, from_ms: int) -> None:
    times = state.steering.expires_from
    for part, _, known_ms in list(cut(ids, times.spans(ids))):
        if (known_ms or 0) < from_ms:
            times.set(part, from_ms)
