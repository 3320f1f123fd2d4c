"""Closes dead letters over HTTP; node/operations/close.py does the work."""

from __future__ import annotations

from functools import partial
from typing import Annotated

from msgspec import Meta

from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.node.api import NodeApi
from oncekeeper.node.http.requests import ActBody
from oncekeeper.node.http.tasks import ActAnswer, ManyAnswer, ManyBody, do_many
from oncekeeper.node.operations.close import close_all

Reason = Annotated[str, Meta(max_length=500, description="for people; it is not encrypted")]


class CloseBody(ActBody):
    reason: Reason = ""


class CloseManyBody(ManyBody, kw_only=True):
    reason: Reason = ""


async def post_close(node: NodeApi, id: TaskId, body: CloseBody) -> ActAnswer:
    """Close a dead letter

    It then counts as cancelled, and cannot be retried. Asking again is safe. 409: it is not a dead letter.
    """
    for error in (await close_all(node, [id], body.name(), body.reason)).values():
        raise error
    return ActAnswer(id_text(id), "closed", "cancelled")


async def post_close_many(node: NodeApi, body: CloseManyBody) -> ManyAnswer:
    """Close dead letters

    `refused` names those that are in another state. Asking again is safe.
    """
    return await do_many(node, body, partial(close_all, reason=body.reason))
