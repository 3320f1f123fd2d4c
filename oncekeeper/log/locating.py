"""Finds tasks by their ids: in the partitions, in the store of delayed tasks, and among the parked tasks.

Logs in tables have an index, and find every task that they still keep. Kafka has one only for the store and the
parked tasks. To find any other task it must *scan* the partitions above their committed positions, which may take
seconds. With ``scan=False`` a caller says that it would rather miss a task than wait for that.

All functions run in the log's thread, and raise LogUnusable.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from oncekeeper.dedup.ids import TaskId, ids_of
from oncekeeper.errors import InvalidTask
from oncekeeper.log.delay_port import LogPosition, WaitRow
from oncekeeper.log.pages import decoded
from oncekeeper.log.port import LOADED_AT_ONCE, Located, ParkedTask, TaskLog
from oncekeeper.message.envelope import ENQUEUED, TaskBatch
from oncekeeper.message.wire import decode_refused, decode_task


class Whereabouts(NamedTuple):
    """All copies of one task."""

    entries: Sequence[Located]
    rows: Sequence[WaitRow]
    parked: Sequence[ParkedTask]
    committed: Mapping[int, int]

    def is_passed(self, entry: Located) -> bool:
        return entry.offset < self.committed.get(entry.partition, 0)

    @property
    def current(self) -> WaitRow | Located | None:
        """The copy from which the task will run; None if it is parked, or has ended.

        A row overrules the entries, whose messages still have the due time from before a reschedule. For the same
        reason an entry that was enqueued when it became due overrules the others. Otherwise the first copy
        counts."""
        ahead = (entry for entry in self.entries if not self.is_passed(entry))
        return min(self.rows, default=None) or min(
            ahead,
            key=lambda entry: (entry.batch.then != ENQUEUED, entry.partition, entry.offset),
            default=None,
        )

    @property
    def message(self) -> TaskBatch | None:
        """The task as it was submitted."""
        return self.entries[0].batch if self.entries else next(parked_messages(self.parked), None)


def locate(log: TaskLog, ids: Sequence[TaskId], *, scan: bool = True) -> dict[TaskId, Whereabouts]:
    """Returns the copies of each task. It scans for a parked task in any case, because a newer copy would mean
    that the task is no dead letter."""
    # In this order, no task is missed that moves meanwhile: a position passes a task only after the store has it,
    # and the store drops an enqueued task only after its partition has it again.
    committed = log.committed()
    parked = list(parked_among(log, ids))
    found = {}
    for task_id in ids:
        own = [task for task in parked if task.id == task_id]
        found[task_id] = _whereabouts(log, task_id, own, committed, scan or bool(own))
    return found


def locate_one(task_id: TaskId, log: TaskLog, *, scan: bool = True) -> Whereabouts:
    """Without ``scan``, it does not scan even for a parked task."""
    committed = log.committed()
    return _whereabouts(log, task_id, list(parked_among(log, [task_id])), committed, scan)


def _whereabouts(
    log: TaskLog, task_id: TaskId, parked: Sequence[ParkedTask], committed: Mapping[int, int], scan: bool
) -> Whereabouts:
    rows = log.delays.find(task_id)
    entries = entries_of(log, task_id, scan=scan)
    if not (rows or entries):
        rows = log.delays.find(task_id)  # it may have moved there before the scan began
    return Whereabouts(entries, rows, parked, committed)


def entries_of(log: TaskLog, task_id: TaskId, *, scan: bool = True) -> list[Located]:
    """Returns where the partitions have a task, also if it waits in the store."""
    if (indexed := log.look_up(task_id)) is not None:
        return indexed
    stored = decoded(log.delays.fetch(rows)) if (rows := log.delays.find(task_id)) else []
    entries = [Located(item.partition, item.base, item.batch) for item, _ in stored]
    return entries or (log.find(task_id) if scan else [])


def message_of(task_id: TaskId, log: TaskLog, *, scan: bool = True) -> TaskBatch | None:
    """Returns the message of a task. Unlike ``locate``, it stops at the first copy."""
    if entries := entries_of(log, task_id, scan=False):
        return entries[0].batch
    parked = next(parked_messages(parked_among(log, [task_id])), None)
    if parked is not None or not scan:
        return parked
    return next((entry.batch for entry in log.find(task_id)), None)


def handlers_of(ids: Sequence[TaskId], log: TaskLog) -> dict[TaskId, str]:
    """Returns the handler of each task, also of those that have ended; "" if the log does not find it."""
    # The index comes first, because it decodes a batch only once, and also finds dead letters. Kafka has none.
    found = {task_id: batch for batch in log.stored_under(ids_of(ids)) for task_id in batch.ids}
    if rest := [task_id for task_id in ids if task_id not in found]:
        found |= log.find_passed(rest)
    return {task_id: found[task_id].handler if task_id in found else "" for task_id in ids}


def valid_copy(copies: Sequence[TaskBatch]) -> TaskBatch:
    """Chooses among the records of a task in a log that stores every submit of a key. Later submits may have other
    arguments or options, and do not count. But a copy that was enqueued when it became due replaces the first."""
    have_times = all(batch.submitted_ms for batch in copies)  # the records may be from several partitions
    first = min(copies, key=lambda batch: batch.submitted_ms) if have_times else copies[0]
    return next((batch for batch in reversed(copies) if batch.then == ENQUEUED), first)


def spare_copies(copies: Mapping[tuple[int, int], TaskId], log: TaskLog) -> set[tuple[int, int]]:
    """Takes tasks by their partitions and offsets, and returns those at which another copy of the task is the
    current one. It does not scan."""
    spare = set()
    committed = functools.cache(log.committed)
    for position, task_id in copies.items():
        entries = log.look_up(task_id) or []
        if len(entries) != 1:
            current = Whereabouts(
                entries, log.delays.find(task_id), (), committed() if entries else {}
            ).current
            if current is not None and (current.partition, current.offset) != position:
                spare.add(position)
    return spare


def stored_positions(log: TaskLog, task_id: TaskId) -> list[LogPosition]:
    """Returns what ``drop`` needs to remove a task from the store."""
    return [LogPosition(row.partition, row.offset) for row in log.delays.find(task_id)]


def parked_among(log: TaskLog, ids: Sequence[TaskId]) -> Iterator[ParkedTask]:
    for at in range(0, len(ids), LOADED_AT_ONCE):
        yield from log.find_parked(ids_of(ids[at : at + LOADED_AT_ONCE]))


def parked_messages(tasks: Iterable[ParkedTask]) -> Iterator[TaskBatch]:
    """Leaves out the tasks that were parked because they cannot be decoded."""
    for task in tasks:
        try:
            batch = decode_task(task.message)
        except InvalidTask:
            continue
        yield batch


def shown_message(task: ParkedTask) -> TaskBatch | None:
    """Returns the message of a parked task for people: also that of a refused submit, which must never run."""
    return next(parked_messages([task]), None) or decode_refused(task.message)
