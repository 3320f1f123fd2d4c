"""Lets the ledger and the task log agree about rescheduled tasks, when a cluster is recovered (recovery.py).

A *reschedule* gives a waiting task another due time. It writes that time twice: into the task's *row* in the log's
store of waiting tasks, and into the ledger. The task starts at the later of the two. A restored ledger and its log
may be from different moments, and then one of them has an outdated time. So the newer one corrects the other.

To tell which one is newer, a reschedule notes the ledger's time in the log before it changes a row
(``Generation.rescheduled_ms``). A ledger whose clock has passed that time knows of all reschedules in the log.
"""

from __future__ import annotations

from functools import partial

from oncekeeper.dedup.ids import TaskId, ids_of
from oncekeeper.log.delay_port import LogPosition, WaitsFor
from oncekeeper.log.port import TaskLog
from oncekeeper.message.envelope import ENQUEUED
from oncekeeper.node.effects.proposer import Proposer
from oncekeeper.node.effects.retrying_log import RetryingLog
from oncekeeper.raft.ledger.commands import Hold
from oncekeeper.raft.ledger.ledger import Ledger

LONG_AGO_MS = 1  # a wall-clock time that has passed; in a Hold, 0 would mean "no new time"


async def correct_ledger(ledger: Ledger, log: RetryingLog, proposer: Proposer) -> None:
    """For a log that is newer than the ledger. A task that was moved to an earlier time gets that time in the
    ledger, too. One that was moved to a later time needs nothing, because it waits for its row."""
    for task, due_ms in ledger.rescheduled():
        log_ms = await log.run(partial(_due_by_log, task))
        if log_ms is not None and log_ms < due_ms:
            await proposer.propose((Hold(ids_of([task]), 0, log_ms),))


async def correct_rows(ledger: Ledger, log: RetryingLog) -> None:
    """For a ledger that is newer than the log. Each rescheduled task gets the ledger's time in its rows."""
    for task, due_ms in ledger.rescheduled():
        # While a reschedule works, the ledger has the earlier of its two times, and the row may have the new one.
        if not ledger.is_being_rescheduled(task):
            await log.run(partial(_move_rows, task, due_ms))


def _due_by_log(task: TaskId, log: TaskLog) -> int | None:
    """Returns the earliest time that the log has for the task; None if the log does not tell."""
    if rows := log.delays.find(task):
        # A row that waits for something else, such as a paused queue, has waited for its time already.
        return min(
            max(LONG_AGO_MS, row.due_ms) if row.reason is WaitsFor.TIME else LONG_AGO_MS for row in rows
        )
    # Its time has come if it has failed and was parked for a person, or was appended to its queue as due.
    was_due = log.find_parked(ids_of([task])) or any(each.batch.then == ENQUEUED for each in log.find(task))
    return LONG_AGO_MS if was_due else None


def _move_rows(task: TaskId, due_ms: int, log: TaskLog) -> None:
    rows = [row for row in log.delays.find(task) if row.reason is WaitsFor.TIME and row.due_ms != due_ms]
    if rows:
        log.delays.move([LogPosition(row.partition, row.offset) for row in rows], due_ms)
