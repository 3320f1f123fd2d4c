"""Decides which tasks have waited longer than their handler's ``expires``, and how to cancel them (no I/O).

claimer.py asks this just before it would claim a *piece*, which is some neighbouring tasks of one batch. With
``unique`` or ``debounce``, a newer task may have been *merged* into a waiting one, which then runs for both. The
*ledger*, the cluster's replicated record of tasks, knows of that.
"""

from __future__ import annotations

from oncekeeper.node.coordinator.base.slices import TaskSlice, gather_ids
from oncekeeper.node.coordinator.dead_letters import tells_of_recent_death
from oncekeeper.node.coordinator.state import CoordinatorState
from oncekeeper.node.coordinator.waiting.delay_rules import expires_from_ms
from oncekeeper.raft.ledger.commands import Cancel, Expire
from oncekeeper.raft.ledger.value_table import EXPIRED, SUBMITS_SINCE


def expires_ms_of(state: CoordinatorState, piece: TaskSlice) -> int:
    """Returns how long the tasks may wait before they are cancelled; 0: for ever."""
    info = state.lanes.info(piece)
    return 0 if info is None else info.expires_ms


def has_expired(state: CoordinatorState, piece: TaskSlice) -> bool:
    if not (expires_ms := expires_ms_of(state, piece)):
        return False
    before_ms = state.wall_ms - expires_ms
    # The wait counts from the submit, or from the due time if that is later. 0: the message has no time.
    if not 0 < expires_from_ms(piece) < before_ms:
        return False
    # A task that tells the application of a dead letter counts from that failure, which may be later still.
    if tells_of_recent_death(piece.batch, state.ledger, expires_ms):
        return False
    # If a newer task was merged into this one, this one must still run, unless the newer one has expired, too.
    # A task into which others were merged is alone in its piece, so the first id is enough.
    return not state.ledger.values.stands_for_newer(next(iter(piece.ids)), before_ms)


def expiry_command(state: CoordinatorState, pieces: list[TaskSlice]) -> Expire | Cancel:
    """Returns the command that cancels expired tasks. If a newer task was just merged into one of them, our
    replica may not show it yet. So ``Expire`` lets the ledger check that."""
    ids = gather_ids(pieces)
    if state.ledger.version < SUBMITS_SINCE or not any(_merges(state, piece) for piece in pieces):
        return Cancel(ids, EXPIRED)
    return Expire(ids, state.wall_ms - expires_ms_of(state, pieces[0]))


def _merges(state: CoordinatorState, piece: TaskSlice) -> bool:
    rule = state.lanes.rule_of(piece)
    return rule is not None and rule.merges
