"""People and programs that may use the cluster: who they are, and what they may do."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from aiohttp import web
from msgspec import Meta

from oncekeeper.connection.discovery import role_and_queues
from oncekeeper.message.envelope import NAME
from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import NodeApi, fresh
from oncekeeper.node.http.requests import QUEUES, ROLE, WHO, ActBody, EpochMs
from oncekeeper.node.http.schedules import DeleteQuery
from oncekeeper.node.operations.access import give_access, take_access
from oncekeeper.node.views.task.texts import when

Role = Literal["metrics", "submit", "pull", "view", "operate", "deploy", "worker", "admin"]
Queues = Annotated[list[str], Meta(description="of the role `worker`: its queues; empty: all")]
QueueName = Annotated[str, Meta(pattern=f"^{NAME.pattern}$(?!\\n)")]


class AccessRow(msgspec.Struct):
    name: str
    role: str
    queues: Queues
    by: str
    expires: str | None
    is_over: bool
    since_ms_ago: int
    revision: Annotated[int, Meta(description="another one after each change of role or key")]


class AccessAnswer(msgspec.Struct):
    access: list[AccessRow]
    stale: bool


async def get_access(node: NodeApi) -> AccessAnswer:
    """People and programs

    Lists everybody who has a personal access key.
    """
    is_fresh = await fresh(node)
    ledger = node.ledger
    now_ms = wall_ms()
    rows = [
        AccessRow(
            name=name,
            role=role,
            queues=sorted(queues),
            by=each.by,
            expires=when(each.expires_ms),
            is_over=0 < each.expires_ms <= now_ms,
            since_ms_ago=max(0, ledger.time_at(now_ms) - each.since_ms),
            revision=each.revision,
        )
        for name, each in sorted(ledger.access.items())
        for role, queues in [role_and_queues(each.role)]
    ]
    return AccessAnswer(rows, stale=not is_fresh)


class AccessBody(ActBody, kw_only=True):
    role: Role
    queues: Annotated[
        list[QueueName], Meta(max_length=1000, description="limits the role `worker` to these queues")
    ] = msgspec.field(default_factory=list)
    expires: EpochMs = msgspec.field(default_factory=EpochMs)


class KeyAnswer(msgspec.Struct):
    name: str
    role: str
    key: Annotated[str, Meta(description="its token for the API, which no node stores")]


async def put_access(node: NodeApi, name: str, body: AccessBody) -> KeyAnswer:
    """Let a person or program use the cluster

    An existing name gets the new role and a new key, and its former key becomes invalid.
    """
    key = await give_access(node, name, body.role, body.queues, int(body.expires), body.name())
    return KeyAnswer(name, body.role, key)


class Removed(msgspec.Struct):
    name: str


async def delete_access(node: NodeApi, name: str, query: DeleteQuery) -> Removed:
    """Take access away

    Its key is refused from now on.
    """
    await take_access(node, name, query.by or "http")
    return Removed(name)


class WhoAnswer(msgspec.Struct):
    name: Annotated[str, Meta(description="empty: the token is the cluster's, or that of a role")]
    role: str
    revision: int
    queues: Queues


async def get_me(node: NodeApi, request: web.Request) -> WhoAnswer:
    """Whose token this is"""
    name = request[WHO]
    revision = node.ledger.access[name].revision if name else 0
    queues = request[QUEUES]
    return WhoAnswer(name, request[ROLE], revision, sorted(queues))
