"""Adds the key and the beginning of the arguments to the rows of a list."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from oncekeeper.dedup.ids import TaskId, ids_of, parse_id
from oncekeeper.errors import InvalidTask, LogUnusable
from oncekeeper.log.port import Fetched, KeyedLog, TaskLog
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.wire import decode_task
from oncekeeper.node.api import LedgerAndLog
from oncekeeper.node.views.search.search_scan import Scan, ScanCursor
from oncekeeper.node.views.search.wanted_tasks import TaskRow
from oncekeeper.text.cutting import cut

SHOWN_CHARS = 200
AT_ONCE = 25
KAFKA_S = 0.5
"""Kafka has no index. A list looks this long among its newest tasks, and shows older ones without arguments."""
_ESCAPES = re.compile(r"\\\\|(?:\\u[0-9a-fA-F]{4})+")


def show_arguments(row: TaskRow, task: TaskBatch) -> None:
    text = task.bodies[0][: 12 * SHOWN_CHARS + 12].decode(errors="replace")  # an escaped emoji has 12 bytes
    row.arguments = cut(_ESCAPES.sub(_unescaped, text), SHOWN_CHARS)
    row.key = (task.keys[0] or None) if task.keys else None


def _unescaped(found: re.Match[str]) -> str:
    text: str = json.loads(f'"{found[0]}"')
    return text if text.isprintable() and not text.isascii() else found[0]


async def add_arguments(node: LedgerAndLog, rows: Sequence[TaskRow]) -> None:
    """The fields stay null if the log does not have the task any more, or cannot be read."""
    for row in rows:
        row.arguments, row.key = None, row.key if isinstance(row.key, str) else None
    if not rows:
        return
    with suppress(LogUnusable):  # people need the list most when something is wrong
        for at in range(0, len(rows), AT_ONCE):
            await node.with_log(partial(_add, rows[at : at + AT_ONCE]))
        left = {parse_id(row.id): row for row in rows if row.arguments is None}
        if left and not await node.with_log(lambda log: isinstance(log, KeyedLog)):
            await _add_newest(node, left)


def _add(rows: Sequence[TaskRow], log: TaskLog) -> None:
    for row in rows:
        may_be_parked = isinstance(log, KeyedLog) or row.state in ("dead", "suspect")
        if task := message_of(log, parse_id(row.id), may_be_parked):
            show_arguments(row, task)


def message_of(log: TaskLog, task_id: TaskId, may_be_parked: bool = True) -> TaskBatch | None:
    """Returns the task if it can be found without a scan. Runs in the log's thread."""
    if isinstance(log, KeyedLog):
        if places := log.find(task_id):
            return places[0].batch
    elif rows := log.delays.find(task_id):
        for _, item in log.delays.fetch(rows):
            if isinstance(item, Fetched):
                return item.batch
    for task in log.find_parked(ids_of([task_id])) if may_be_parked else ():
        with suppress(InvalidTask):
            return decode_task(task.message)
    return None


async def _add_newest(node: LedgerAndLog, left: dict[TaskId, TaskRow]) -> None:
    def pick(batch: TaskBatch) -> list[int]:
        return [at for at, task_id in enumerate(batch.ids) if task_id in wanted][::-1]

    wanted, until = frozenset(left), time.monotonic() + KAFKA_S
    scan = Scan(node, ScanCursor({}, more_from=0), (), pick)
    while left and not scan.is_over and (scan.has_hit or time.monotonic() < until):
        hit = await scan.step()
        if hit is not None and hit.batch is not None and (row := left.pop(hit.id, None)):
            show_arguments(row, hit.batch)
