"""Finds the task in a paused queue behind which an ordered task of a running queue waits.

An ordered task gets no permit while its queue is paused, so the ledger does not know of it. It is in the store, or
in the log from the committed position on (docs/internals/order.md). The search is bounded, so it may miss the task.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from oncekeeper.dedup.value_rules import parse_rule
from oncekeeper.errors import LogUnusable
from oncekeeper.log.delay_port import LogPosition, WaitRow, WaitsFor, when_admitted
from oncekeeper.log.locating import Whereabouts
from oncekeeper.log.pages import Entry, PartitionCursor, StoreCursor
from oncekeeper.log.port import TaskLog
from oncekeeper.message.value_keys import value_keys
from oncekeeper.node.api import LedgerAndLog
from oncekeeper.node.views.task.state import PENDING, ledger_state
from oncekeeper.node.views.task.value_of_task import PausedTask

ROWS_MAX = 16  # of the value in the store
PAGES_MAX = 16  # of the log
PAGE_TASKS = 512
PAGE_BYTES = 1 << 20


async def paused_task_before(node: LedgerAndLog, found: Whereabouts) -> PausedTask | None:
    """Returns the first paused task that stands before a waiting one (``found``) in the line of their value."""
    ledger = node.ledger
    paused = ledger.paused_queues()
    batch = found.message
    current = found.current
    if not paused or batch is None or current is None or batch.queue in paused:
        return None
    if (rule := parse_rule(batch.per)) is None or not rule.ordered:
        return None
    (key,) = value_keys(rule, batch.handler, batch.bodies)
    if any(ledger.values.holders(key)):
        return None  # the ledger tells whose turn it is
    place = LogPosition(current.partition, current.offset)
    try:
        earlier = await node.with_log(partial(_earlier_tasks, key, place, paused))
    except LogUnusable:  # for example, another task's encryption key is missing
        return None  # the other facts are still worth an answer
    return next((task for task in earlier if ledger_state(ledger, task.id) in PENDING), None)


def _earlier_tasks(key: bytes, place: LogPosition, queues: frozenset[str], log: TaskLog) -> list[PausedTask]:
    """Returns the value's tasks in these queues before ``place``, in order. Some may have ended."""
    if log.queue_of(place.partition) is not None:
        return []  # the partition has the tasks of only one queue
    by_offset: dict[int, PausedTask] = {}
    for item, row in _entries(key, place, log):
        batch = item.batch
        may_be_passed = row is not None and row.reason is not WaitsFor.VALUE
        if may_be_passed or batch.queue not in queues or (rule := parse_rule(batch.per)) is None:
            continue
        tasks = zip(batch.ids, value_keys(rule, batch.handler, batch.bodies), strict=True)
        for offset, (task_id, its_key) in enumerate(tasks, item.base):
            if its_key == key and offset < place.offset:
                by_offset[offset] = PausedTask(task_id, batch.queue)
    return [by_offset[offset] for offset in sorted(by_offset)]


def _entries(key: bytes, place: LogPosition, log: TaskLog) -> Iterator[Entry]:
    """Reads the log first and then the store, so that it does not miss a task that moves meanwhile."""
    partition = place.partition
    committed = log.committed().get(partition, 0)
    cursor = PartitionCursor(partition, committed, PAGE_TASKS, PAGE_BYTES, place.offset, with_rows=True)
    for _ in range(PAGES_MAX):
        page, following = cursor.read(log)
        yield from page
        if following is None:
            break
        cursor = following
    number = when_admitted(key)
    line = StoreCursor(ROWS_MAX, [partition], WaitRow(number, -1, 0), number + 1, with_bodies=True)
    yield from line.read(log)[0]
