"""Decides which tasks have waited longer than their handler's ``expires``, and how to cancel them (no I/O).

node/coordinator/claimer.py asks this just before it would claim a *piece*: a part of one batch of tasks, or single
tasks that the node has joined. With ``unique`` or ``debounce``, a newer task may have been *merged* into a waiting
one, which then runs for both. The *ledger*, the cluster's replicated record of tasks, knows of such merges.
"""

from __future__ import annotations

from oncekeeper.dedup.ids import Ids, ids_of
from oncekeeper.node.coordinator.base.slices import TaskSlice
from oncekeeper.node.coordinator.dead_letters import tells_of_recent_death
from oncekeeper.node.coordinator.state import CoordinatorState
from oncekeeper.node.coordinator.waiting.delay_rules import expires_from_ms, far_retry_end_ms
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
    if not (overdue := _overdue(state, piece, before_ms)):
        return False
    # The piece may be a notice: a task that tells the application that another task has become a dead letter. A
    # notice is stored before the ledger records that end, perhaps long before, so its wait counts from that record.
    if tells_of_recent_death(piece.batch, state.ledger, expires_ms):
        return False
    # A task into which a newer one was merged must still run, unless the newer one has expired, too. The piece may
    # also have ordinary tasks, if a deploy has removed ``unique`` or ``debounce``. If one of those has expired, the
    # answer is True, and the ledger spares the tasks that must still run (``expiry_command``).
    return not all(state.ledger.values.stands_for_newer(each, before_ms) for ids in overdue for each in ids)


def _overdue(state: CoordinatorState, piece: TaskSlice, before_ms: int) -> list[Ids]:
    """Returns the expired tasks of the piece: those whose wait began before ``before_ms`` (wall clock). The wait
    begins at the submit or the due time, whichever is later. A person may have changed the due times of single
    tasks, so only a part of the piece may have expired. A retry does not restart the wait, except in the case that
    the comment below describes. A task with neither a submit time nor a due time never expires."""
    parts = state.ledger.expires_from(piece.ids)
    overdue = [ids for ids, rescheduled_ms in parts if 0 < expires_from_ms(piece, rescheduled_ms) < before_ms]
    if not piece.batch.due_ms:
        return overdue
    # If a task was submitted with a delay, and its retry is delayed by over a minute, its wait begins anew when
    # that retry is due. ``expires_from_ms`` reads this time from ``piece.row``, the task's row in the table of
    # waiting tasks. But a node may have died before it wrote that row, so ask the ledger, too.
    tasks = (each for ids in overdue for each in ids)
    rest = ids_of(each for each in tasks if far_retry_end_ms(state.ledger, each, state.wall_ms) < before_ms)
    return [rest] if rest else []


def expiry_command(state: CoordinatorState, pieces: list[TaskSlice]) -> Expire | Cancel:
    """Returns the command that cancels the expired tasks of these pieces, which must all have the same ``expires``.

    Unlike ``Cancel``, ``Expire`` lets the ledger spare a task into which a newer one was merged. The node uses it
    for all tasks, if the ledger's version has it, because this node cannot rule out a merge: its replica of the
    ledger may lag, and a deploy may have removed ``unique`` or ``debounce`` since the merge. An older ledger gets a
    ``Cancel``."""
    before_ms = state.wall_ms - expires_ms_of(state, pieces[0])
    overdue = [ids for piece in pieces for ids in _overdue(state, piece, before_ms)]
    runs = tuple(run for ids in overdue for run in ids.runs)
    expired = Ids(runs, tuple(key for ids in overdue for key in ids.keys))
    return Expire(expired, before_ms) if state.ledger.version >= SUBMITS_SINCE else Cancel(expired, EXPIRED)
