"""Says from a task's message or delay whether it waits in memory or in the store, and when it is due (no I/O).

The *store* is a table of waiting tasks beside the log, in which they have *rows*. To *hand on* a task is to let it
wait there. Then its partition's *position*, the offset at which the next owner would begin to read, may pass it. A
*piece* is a ``TaskSlice``: some tasks in memory that are in the same state.

A person may *reschedule* a task. That writes or changes its row, and not its message in the log. So a node that
reads the message again must not trust the due time in it, even if that time has come. Therefore the times in the
message, and not the present time, decide whether a task spends its delay in the store (``always_goes_to_store``),
and each node that reads such a message hands it on. If the store has a row for it already, that row keeps its time.

A task that is due within HAND_ON_MS of its submit usually waits in memory. When its time has come, the node asks
the store whether somebody has rescheduled it (node/coordinator/waiting/row_look_ups.py).

A delayed task also goes to the store if its message has no submit time, or names an *order* (``per`` with
``ordered`` or ``debounce``, as among one customer's tasks). Later tasks of that order may pass it only while it is
not due, and the node learns that from the store. A *debounce* is a wait in which a newer task may replace the
waiting one.

In one more case a task goes to the store, however short its delay is: its handler keeps an order, and it was
submitted with ``when_due="enqueue"``, which has the store append a copy of it to its queue when it is due. Its
message may name no order, because the submitter did not know of it. The nodes then search the log for the tasks of
that order. The search lists the copy, and not the first message. A task that waited in memory would run without a
copy, and could overtake an earlier one. This case depends on the handler, so node/coordinator/store_choice.py
decides it.
"""

from __future__ import annotations

from itertools import groupby

from oncekeeper.dedup.ids import TaskId
from oncekeeper.log.delay_port import WaitsFor, has_order
from oncekeeper.message.envelope import ENQUEUED, TaskBatch
from oncekeeper.node.coordinator.base.messages import LedgerReads
from oncekeeper.node.coordinator.base.slices import TaskSlice, is_delayed

HAND_ON_MS = 2_000
"""A task that is due within this time after it was submitted waits in memory, unless it must keep an order. The
store would cost two writes: to add its row, and to delete it."""
RETRY_HAND_ON_MS = 60_000
"""Retries with a longer delay go to the store. So do tasks that wait longer for a debounce, or for a limit of
``per``, such as a rate for each customer.

The bound is far above HAND_ON_MS, because the store knows only the wall clock. If the wall clock was an hour fast
when the retry was written, the retry runs an hour late, although the ledger (the cluster's replicated record of
tasks), which has its own clock, would allow it. In memory a retry waits by the machine's monotonic clock, and so
avoids this. The price is that the position cannot pass it meanwhile. And a reschedule of such a retry is usually
refused, because a new time in a row cannot end a wait in memory (node/operations/reschedule.py has the exceptions).
"""
DUE_LOOK_MS = 10_000
"""A task that waits in memory for its due time, or for a debounce or limit of ``per``, is looked at again after at
most so long, because the wall clock may be set meanwhile.

It is also the time between looks in a rarer case. After or during a reschedule, the ledger may refuse to let a task
run for more than RETRY_HAND_ON_MS. Such a long wait is usually spent in the store. But the task stays in memory if
a row could wrongly delay it, or let later tasks of its order overtake it (node/coordinator/store_choice.py). The
node keeps looking at it, because another reschedule may end its wait early."""
EARLY_LOOK_MS = 50
"""If the ledger says that it is too early for a task, such as a retry, the time of the node's next look at that
task is rounded up to a multiple of this. So the node handles many such tasks together.

The ledger decides by its own clock whether a retry is due, and that clock moves in steps of up to about a second.
Without the rounding, a node would look at a retry again and again until the next step, even each millisecond.

There is a second use. When a task's debounce is over, the node may have newer tasks of that customer, which the
ledger has not seen yet. The task then waits EARLY_LOOK_MS longer, so that they can still replace it, unless
``debounce_max``, the bound on the whole wait, is over, too."""


def always_goes_to_store(batch: TaskBatch) -> bool:
    """Whether the tasks of this message go to the store, whichever node reads them, and even if they are due by
    then. node/coordinator/store_choice.py makes exceptions, as for tasks that have ended or came
    from the store. Another is a due task so old that the ledger may have forgotten its run, because a row with a
    due time counts as proof that its task has not run."""
    return is_delayed(batch) and (is_far(batch.due_ms - batch.submitted_ms) or has_order(batch))


def due_by_message(piece: TaskSlice) -> int:
    """Returns the due time in the message (wall clock), or 0 if the message does not decide when the piece may run.

    For a piece from the store, its row says when it is due. A copy that was appended to its queue when it was due
    has waited already. That copy has a mark, for which ``is_delayed`` returns False. The messages of both may still
    name a due time from before a reschedule.
    """
    return piece.batch.due_ms if piece.row is None and is_delayed(piece.batch) else 0


def overwritten_times(ledger: LedgerReads, piece: TaskSlice, wall_ms: int) -> list[tuple[int, int]]:
    """For a piece that the log says is due. Returns (count, time) for its tasks in their order. The time (wall
    clock) is 0, unless a reschedule of the task has succeeded, its time is still ahead, and the log has an earlier
    one. That happens if another reschedule stalls, and writes its row after the successful one.

    The log's time is in the task's row, or in the copy that the store has appended to the task's queue. A task that
    has a *permit* (its turn under ``per``) always gets 0: it holds back the tasks behind it wherever it waits."""
    if piece.row is None:
        log_ms = piece.batch.due_ms if piece.batch.then == ENQUEUED else None
    else:
        log_ms = piece.row.due_ms if piece.row.reason is WaitsFor.TIME else None
    if log_ms is None or not ledger.has_due_times(piece.ids):
        return [(piece.count, 0)]

    def time_ms(task_id: TaskId) -> int:
        due_ms = ledger.rescheduled_to_ms(task_id)
        is_overwritten = due_ms > max(log_ms, wall_ms) and ledger.was_moved(task_id)
        return due_ms if is_overwritten and task_id not in ledger.values.permits else 0

    return [(len(list(tasks)), due_ms) for due_ms, tasks in groupby(piece.ids, time_ms)]


def expires_from_ms(piece: TaskSlice, rescheduled_ms: int) -> int:
    """Returns the time (wall clock) from which these tasks' wait counts towards ``expires``, the longest wait
    before a task is cancelled. That is the submit or the due time, whichever is later; 0 if neither is known.

    ``rescheduled_ms``: the time that the ledger has kept because the tasks were postponed, as by a reschedule;
    0: none. It counts only if it is later than that of the message. The ledger may have missed a further
    reschedule, and must not cancel early.

    If the message has a due time, a later time in the row counts, too, because the ledger does not know of every
    reschedule: one may have been cut short, or be older than the ledger's memory. A row does not say why it has its
    time, so a long wait for a retry, debounce or limit also restarts the count for such a task. A row that waits
    for something else, such as a paused queue, has no time. The ledger gets the time before the row loses it
    (node/coordinator/waiting/expiry_notes.py).
    """
    batch = piece.batch
    due_ms = max(rescheduled_ms, batch.due_ms)
    if batch.due_ms and piece.row is not None and piece.row.reason is WaitsFor.TIME:
        due_ms = max(due_ms, piece.row.due_ms)
    return max(batch.submitted_ms, due_ms)


def far_retry_end_ms(ledger: LedgerReads, task_id: TaskId, wall_ms: int) -> int:
    """If the task waits for a retry with a long delay, returns the end of that delay (wall clock), which may be in
    the past. Otherwise returns 0. A task's expiry may count from that time (``expires_from_ms``). But if the task
    has since had to wait for something else, such as a paused queue, its row no longer has the time, so this
    computes it from the ledger. If the ledger's clock has stood still meanwhile, the result is later than the true
    end. That is safe, because no task is then cancelled early.

    Any wait in the ledger counts as such a retry if it ends over RETRY_HAND_ON_MS after it began, also one that a
    reschedule has made that long."""
    standing = ledger.describe(task_id)
    if standing.state != "waiting" or not is_far_retry(standing.due_ms - standing.since_ms):
        return 0
    return wall_ms + standing.due_ms - ledger.now_ms


def is_far(delay_ms: int) -> bool:
    """Whether the delay is long enough to hand the task on to the store."""
    return delay_ms > HAND_ON_MS


def is_far_retry(delay_ms: int) -> bool:
    """Like ``is_far``, for the wait of a retry, for a debounce or limit of ``per``, or for the time that the ledger
    refuses a task after a reschedule. In that last case the task may still stay in memory (see DUE_LOOK_MS)."""
    return delay_ms > RETRY_HAND_ON_MS
