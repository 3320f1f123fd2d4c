"""Finds the arguments of tasks of which the ledger has no fingerprints (dedup/first_submits.py).

These are the tasks that Oncekeeper has numbered itself. If another producer names such a number, only the log can
tell whether that is a repeat.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from oncekeeper.dedup.ids import Ids, TaskId
from oncekeeper.log.fingerprints import arguments_of, has_own_number
from oncekeeper.log.locating import entries_of, parked_among, parked_messages
from oncekeeper.log.port import TaskLog
from oncekeeper.message.envelope import TaskBatch


def unbound_arguments(numbers: Ids, unknown_until_ms: int, log: TaskLog) -> dict[TaskId, set[bytes]]:
    """Returns for each number the checksums of the arguments with which it may have run. Numbers are left out if
    the log does not have their tasks any more. Runs in the log's thread, and raises LogUnusable."""
    wanted = set(numbers)
    found: dict[TaskId, set[bytes]] = {}

    def add(batches: Iterable[TaskBatch]) -> None:
        for batch in batches:
            for task_id, body in zip(batch.ids, batch.bodies, strict=True):
                if task_id in wanted:
                    found.setdefault(task_id, set()).add(arguments_of(batch, body))

    add(log.unbound_tasks(numbers, unknown_until_ms))
    elsewhere = _outside_of_partitions(log, [number for number in numbers if number not in found])
    add(batch for batch in elsewhere if has_own_number(batch))
    return found


def _outside_of_partitions(log: TaskLog, numbers: list[TaskId]) -> Iterator[TaskBatch]:
    """Yields the tasks that are delayed or parked. The retention of the partitions does not wait for them."""
    for number in log.delays.having_rows(numbers) if numbers else ():
        yield from (entry.batch for entry in entries_of(log, number, scan=False))
    yield from parked_messages(parked_among(log, numbers))
