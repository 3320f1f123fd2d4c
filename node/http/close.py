"""Closes dead letters over HTTP; node/operations/close.py does the work."""

from __future__ import annotations

from functools import partial
from typing import Annotated

from aiohttp import web
from msgspec import Meta

from oncekeeper.connection.discovery import WORKER
from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.node.api import NodeApi
from oncekeeper.node.http.requests import QUEUES, ROLE, ActBody
from oncekeeper.node.http.tasks import ActAnswer, ManyAnswer, ManyBody, do_many
from oncekeeper.node.operations.close import close_all
from oncekeeper.node.operations.worker_rights import check_may_close

Reason = Annotated[str, Meta(max_length=500, description="for people; it is not encrypted")]


class CloseBody(ActBody):
    reason: Reason = ""


class CloseManyBody(ManyBody, kw_only=True):
    reason: Reason = ""


async def post_close(node: NodeApi, request: web.Request, id: TaskId, body: CloseBody) -> ActAnswer:
    """Close a dead letter

    It then counts as cancelled, and cannot be retried. Asking again is safe. 409: it is not a dead letter.

    The role `worker` may only close the steps and reports of workflows.
    """
    if request[ROLE] == WORKER:
        await check_may_close(node, request[QUEUES], id)
    for error in (await close_all(node, [id], body.name(), body.reason)).values():
        raise error
    return ActAnswer(id_text(id), "closed", "cancelled")


async def post_close_many(node: NodeApi, body: CloseManyBody) -> ManyAnswer:
    """Close dead letters

    `refused` names those that are in another state. Asking again is safe.
    """
    return await do_many(node, body, partial(close_all, reason=body.reason))
