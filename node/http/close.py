"""Closes dead letters over HTTP; node/operations/close.py does the work."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Annotated

from aiohttp import web
from msgspec import UNSET, Meta, UnsetType

from oncekeeper.connection.discovery import WORKER
from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.encryption.keyring import KeyMissing
from oncekeeper.errors import LogUnusable
from oncekeeper.node.api import NodeApi
from oncekeeper.node.http.requests import QUEUES, ROLE, ActBody
from oncekeeper.node.http.task_changes import ActAnswer, ManyAnswer, ManyBody, do_many
from oncekeeper.node.operations.close import close_all
from oncekeeper.node.operations.give_up_runs import what_closing_does
from oncekeeper.node.operations.worker_rights import check_may_close

Reason = Annotated[str, Meta(max_length=500, description="for people; it is not encrypted")]


class CloseBody(ActBody):
    reason: Reason = ""


class CloseAnswer(ActAnswer):
    note: Annotated[str, Meta(description="says so if a workflow's run is given up with it")] | UnsetType = (
        UNSET
    )


class CloseManyBody(ManyBody, kw_only=True):
    reason: Reason = ""


async def post_close(node: NodeApi, request: web.Request, id: TaskId, body: CloseBody) -> CloseAnswer:
    """Close a dead letter

    It then counts as cancelled, and cannot be retried. Asking again is safe. 409: it is not a dead letter.

    The role `worker` may only close the steps and reports of workflows.
    """
    note = ""
    if request[ROLE] == WORKER:
        await check_may_close(node, request[QUEUES], id)
    else:
        with suppress(LogUnusable, KeyMissing):  # the ledger closes a letter without the log
            note = await what_closing_does(node, id)
    for error in (await close_all(node, [id], body.name(), body.reason)).values():
        raise error
    return CloseAnswer(id_text(id), "closed", "cancelled", note=note or UNSET)


async def post_close_many(node: NodeApi, body: CloseManyBody) -> ManyAnswer:
    """Close dead letters

    `refused` names those that are in another state. Asking again is safe.
    """
    return await do_many(node, body, partial(close_all, reason=body.reason))
