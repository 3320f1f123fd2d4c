"""Lists delayed tasks with their whole arguments, which would otherwise take a request for each task."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Annotated

import msgspec
from msgspec import Meta

from oncekeeper.dedup.ids import parse_id
from oncekeeper.log.locating import message_of
from oncekeeper.log.port import TaskLog
from oncekeeper.node.api import NodeApi
from oncekeeper.node.views.search.search_arguments import AT_ONCE
from oncekeeper.node.views.search.search_waiting import of_store_and_log
from oncekeeper.node.views.search.wanted_tasks import TaskRow, WantedTasks
from oncekeeper.node.views.task.inquiry import Inquiry

PAGE = 200
BODY_BYTES_MAX = 64 << 10


class DelayedRow(msgspec.Struct):
    id: str
    queue: str
    handler: str
    due: str | None
    body: Annotated[msgspec.Raw, Meta(description=f"null if it has more than {BODY_BYTES_MAX} bytes")]


class DelayedAnswer(msgspec.Struct):
    tasks: list[DelayedRow]
    next: str | None


async def list_delayed(node: NodeApi, after: str) -> DelayedAnswer:
    inquiry = Inquiry(node)
    await inquiry.catch_up()
    rows, following = await of_store_and_log(inquiry, WantedTasks(state="delayed", limit=PAGE, after=after))
    found = []
    for at in range(0, len(rows), AT_ONCE):
        found += await node.with_log(partial(_with_bodies, rows[at : at + AT_ONCE]))
    return DelayedAnswer(found, following)


def _with_bodies(rows: Sequence[TaskRow], log: TaskLog) -> list[DelayedRow]:
    found = []
    for row in rows:
        if task := message_of(parse_id(row.id), log):
            body = task.bodies[0] if len(task.bodies[0]) <= BODY_BYTES_MAX else b"null"
            found.append(DelayedRow(row.id, task.queue, task.handler, row.due, msgspec.Raw(body)))
    return found
