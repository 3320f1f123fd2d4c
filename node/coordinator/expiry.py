"""Decides which tasks have waited longer than their handler's ``expires``, and how to cancel them (no I/O).

claimer.py asks this just before it would claim a *piece*: a part of one batch of tasks, or single tasks that the
node has joined. With ``unique`` or ``debounce``, a newer task may have been *merged* into a waiting one, which then
runs for both. The *ledger*, the cluster's replicated record of tasks, knows of that.
"""

from __future__ import annotations

from oncekeeper.node.coordinator.base.slices import TaskSlice, gather_ids
from oncekeeper.node.coordinator.dead_letters import tells_of_recent_death
from oncekeeper.node.coordinator.state import CoordinatorState
from oncekeeper.node.coordinator.waiting.delay_rules import expires_from_ms
from oncekeeper.raft.ledger.cancel_causes import EXPIRED
from oncekeeper.raft.ledger.commands import Cancel, Expire
from oncekeeper.raft.ledger.value_table import SUBMITS_SINCE


def expires_ms_of(state: CoordinatorState, piece: TaskSlice) -> int:
    """Returns how long the tasks may wait before they are cancelled; 0: for ever."""
    info = state.lanes.info(piece)
    return 0 if info is None else info.expires_ms


def has_expired(state: CoordinatorState, piece: TaskSlice) -> bool:
    """Whether any task of the piece has expired."""
    if not (expires_ms := expires_ms_of(state, piece)):
        return False
    before_ms = state.wall_ms - expires_ms
    # The wait counts from the submit, or from the due time if that is later. 0: the message has no time. An attempt
    # does not restart it, so retries expire, too. But if the message has a due time, and the task has waited in the
    # table of delayed tasks until a later time, as for a long retry delay, that time counts.
    if not 0 < expires_from_ms(piece) < before_ms:
        return False
    # A task that tells the application of a dead letter counts from that failure, which may be later still.
    if tells_of_recent_death(piece.batch, state.ledger, expires_ms):
        return False
    # A task into which a newer one was merged must still run, unless the newer one has expired, too. After a deploy
    # has removed ``unique`` or ``debounce``, such a task may share its piece with ordinary ones. ``Expire`` then
    # cancels only the ordinary ones.
    return not all(state.ledger.values.stands_for_newer(each, before_ms) for each in piece.ids)


def expiry_command(state: CoordinatorState, pieces: list[TaskSlice]) -> Expire | Cancel:
    """Returns the command that cancels the expired tasks of these pieces, which must all have the same ``expires``.

    Unlike ``Cancel``, ``Expire`` lets the ledger spare a task that stands for a newer one. It is used for all
    tasks, if the ledger's version has it, because this node cannot rule out a merge: its replica of the ledger may
    lag, and a deploy may have removed ``unique`` or ``debounce`` since the merge."""
    ids = gather_ids(pieces)
    if state.ledger.version < SUBMITS_SINCE:
        return Cancel(ids, EXPIRED)
    return Expire(ids, state.wall_ms - expires_ms_of(state, pieces[0]))
