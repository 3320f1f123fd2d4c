"""Adds the key and the beginning of the arguments to the rows of a list."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from oncekeeper.dedup.ids import parse_id
from oncekeeper.errors import LogUnusable
from oncekeeper.log.locating import message_of, parked_among, shown_message
from oncekeeper.log.port import TaskLog
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.api import LedgerAndLog
from oncekeeper.node.views.search.search_scan import newest_messages
from oncekeeper.node.views.search.wanted_tasks import TaskRow
from oncekeeper.text.cutting import cut

SHOWN_CHARS = 200
AT_ONCE = 25
SEARCH_S = 0.5
"""Without an index, a list looks this long among the newest tasks, and shows older ones without arguments."""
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
        row.arguments = None
        row.key = row.key if isinstance(row.key, str) else None
    if not rows:
        return
    with suppress(LogUnusable):  # people need the list most when something is wrong
        for at in range(0, len(rows), AT_ONCE):
            await node.with_log(partial(_add, rows[at : at + AT_ONCE]))
        left = {parse_id(row.id): row for row in rows if row.arguments is None}
        is_unindexed = await node.with_log(lambda log: any(log.look_up(each) is None for each in left))
        if is_unindexed:
            until = time.monotonic() + SEARCH_S
            found = await newest_messages(node, left, lambda _: time.monotonic() < until)
            for task_id, task in found.items():
                show_arguments(left[task_id], task)


def _add(rows: Sequence[TaskRow], log: TaskLog) -> None:
    for row in rows:
        task_id = parse_id(row.id)
        task = message_of(task_id, log, scan=False)
        if task is None and row.state == "dead":
            task = next(map(shown_message, parked_among(log, [task_id])), None)
        if task:
            show_arguments(row, task)
