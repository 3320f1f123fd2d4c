"""Lets the ledger and the task log agree about rescheduled tasks, when a cluster is recovered (recovery.py).

A *reschedule* gives a waiting task another due time. It writes that time twice: into the task's *row* in the log's
store of waiting tasks, and into the ledger. The task starts at the later of the two. A restored ledger and its log
may be from different moments, and then one of them has an outdated time. So the newer one corrects the other.

To tell which one is newer, the log keeps a time of the ledger's clock (``Generation.rescheduled_ms``). Before a
reschedule changes a row, it makes sure that this time is the present or a little ahead. So a ledger whose clock has
passed it knows of all reschedules in the log, and counts as the newer one. But the log counts as newer all the same
if it has seen a later time of the ledger's clock, or the recovery can prove that the log is no restored copy.
"""

from __future__ import annotations

from functools import partial

from oncekeeper.dedup.ids import TaskId, ids_of
from oncekeeper.log.delay_port import LogPosition, WaitsFor
from oncekeeper.log.port import Located, TaskLog
from oncekeeper.message.envelope import ENQUEUED
from oncekeeper.node.coordinator.base.slices import is_delayed
from oncekeeper.node.effects.proposer import Proposer
from oncekeeper.node.effects.retrying_log import RetryingLog
from oncekeeper.node.operations.reschedule_rows import deferral_of
from oncekeeper.node.recovery.partition_pages import partition_pages
from oncekeeper.raft.ledger.commands import Hold
from oncekeeper.raft.ledger.ledger import Ledger

LONG_AGO_MS = 1  # a wall-clock time that has passed; in a Hold, 0 would mean "no new time"


async def correct_ledger(ledger: Ledger, log: RetryingLog, proposer: Proposer) -> None:
    """For a log that is newer than the ledger. Each rescheduled task gets the log's time in the ledger. That
    includes a later time: the next recovery may take the ledger for the newer copy."""
    unstored = await _without_rows(ledger, log)
    for task, due_ms in ledger.rescheduled():
        is_in_doubt = ledger.describe(task).state == "suspect"
        log_ms = await log.run(partial(_due_by_log, task, unstored.get(task, []), is_in_doubt))
        if log_ms is not None and log_ms != due_ms:
            await proposer.propose((Hold(ids_of([task]), 0, log_ms),))


async def correct_rows(ledger: Ledger, log: RetryingLog) -> None:
    """For a ledger that is newer than the log. Each rescheduled task gets the ledger's time in its rows."""
    unstored = await _without_rows(ledger, log)
    for task, due_ms in ledger.rescheduled():
        # After a reschedule that failed or is still at work, the ledger has the earlier of its two times.
        if ledger.was_moved(task):
            await log.run(partial(_move_rows, task, unstored.get(task, []), due_ms))


async def _without_rows(ledger: Ledger, log: RetryingLog) -> dict[TaskId, list[Located]]:
    """Returns the copies of rescheduled tasks that wait in a partition, and have no row. It reads the partitions
    once for all of them. On Kafka, ``TaskLog.find`` would read them for each task, and fail on a long backlog."""
    found: dict[TaskId, list[Located]] = {}
    committed = await log.run(lambda log: log.committed()) if ledger.rescheduled() else {}
    for partition, offset in committed.items():
        async for entries in partition_pages(log, partition, offset):
            items = (item for item, row in entries if row is None and ledger.has_due_times(item.batch.ids))
            for item in items:
                for at, task in enumerate(item.batch.ids):
                    if ledger.rescheduled_to_ms(task):
                        copy = Located(partition, item.base + at, item.batch.part(at, 1))
                        found.setdefault(task, []).append(copy)
    return found


def _due_by_log(task: TaskId, unstored: list[Located], is_in_doubt: bool, log: TaskLog) -> int | None:
    """Returns the earliest time that the log has for the task; None if the log does not tell. ``unstored``: its
    copies that have no row."""
    if rows := log.delays.find(task):
        # A row that waits for something else, such as a paused queue, has waited for its time already.
        return min(
            max(LONG_AGO_MS, row.due_ms) if row.reason is WaitsFor.TIME else LONG_AGO_MS for row in rows
        )
    # Its time has come if it was appended to its queue as due, or has failed and was parked for a person. But a
    # task that the ledger has in doubt may have been parked before its time.
    was_due = any(each.batch.then == ENQUEUED for each in unstored) or (
        not is_in_doubt and log.find_parked(ids_of([task]))
    )
    return LONG_AGO_MS if was_due else None


def _move_rows(task: TaskId, unstored: list[Located], due_ms: int, log: TaskLog) -> None:
    """``unstored``: the task's copies that have no row. They get one, or they would wait for their message's time.
    But a task that has joined its queue has waited already."""
    if unstored and all(is_delayed(each.batch) for each in unstored):
        log.delays.defer([deferral_of(each, due_ms) for each in unstored])
    rows = [row for row in log.delays.find(task) if row.reason is WaitsFor.TIME and row.due_ms != due_ms]
    if rows:
        log.delays.move([LogPosition(row.partition, row.offset) for row in rows], due_ms)
