"""What Celery's programs need of a broker besides tasks: broadcasts, and a few facts about queues and workers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Final

import msgspec
from aiohttp import web
from msgspec import Meta

from oncekeeper.connection.discovery import ROLES, WORKER
from oncekeeper.message.broadcasts import (
    BYTES_MAX,
    COUNT_MAX,
    KEPT_S,
    Broadcast,
    Cursor,
    Heard,
    Topic,
    address_of,
)
from oncekeeper.node.api import ApiError, NodeApi, Unavailable
from oncekeeper.node.http.requests import QUEUES, ROLE, After, Query, Text
from oncekeeper.node.operations.access import ADMIN
from oncekeeper.node.operations.broadcast_relay import ORIGINS_MAX, BroadcastCopy, BroadcastRelay
from oncekeeper.node.views.cluster.consumers import ConsumersAnswer, list_consumers
from oncekeeper.node.views.counts.queues import list_queues
from oncekeeper.node.views.search.delayed_bodies import DelayedAnswer, list_delayed

RELAY: web.AppKey[BroadcastRelay] = web.AppKey("relay")
REQUEST_BYTES_MAX: Final = BYTES_MAX * 3 // 2  # JSON has the data in base64

_OF_ALL: Final = "worker for all queues"
"""Such a token can take, read and stop every task in any case."""
_PUBLISHERS: Final[Mapping[Topic, tuple[str, ...]]] = {
    "probes": ("submit", "view", WORKER),
    "revokes": ("submit", WORKER),  # they can store one in any case
    "questions": ("view", _OF_ALL),
    "commands": ("operate", _OF_ALL),
    "replies": (WORKER,),
    "heartbeats": (WORKER,),
    "events": ("submit", WORKER),
}
_LISTENERS: Final[Mapping[Topic, tuple[str, ...]]] = {
    "probes": (WORKER,),
    "revokes": (WORKER,),
    "questions": (WORKER,),
    "commands": (WORKER,),
    "replies": ("submit", "view", WORKER),  # each reply is only for the holder of a secret
    "heartbeats": ("view", WORKER),
    "events": ("view", _OF_ALL),
}


def _check(request: web.Request, what: str, needed: tuple[str, ...]) -> None:
    if (role := request[ROLE]) == ADMIN:
        return
    rights = (WORKER, _OF_ALL) if role == WORKER and not request[QUEUES] else ROLES[role]
    if set(rights).isdisjoint(needed):
        raise ApiError(403, f"the role of this token is {role}; {what} needs {' or '.join([*needed, ADMIN])}")


class PublishBody(msgspec.Struct, forbid_unknown_fields=True):
    messages: Annotated[list[Broadcast], Meta(min_length=1, max_length=COUNT_MAX)]


class Published(msgspec.Struct):
    count: int


async def post_publish(request: web.Request, body: PublishBody) -> Published:
    """Publish messages that are no tasks

    They reach those who listen on any node. Nodes keep them only in memory: for 30 seconds, and 16 MiB for each
    topic. The topic decides which roles may publish and listen.
    """
    for topic in sorted({each.topic for each in body.messages}):
        _check(request, f"sending {topic}", _PUBLISHERS[topic])
    request.app[RELAY].publish(body.messages)
    return Published(len(body.messages))


class ListenBody(msgspec.Struct, forbid_unknown_fields=True):
    topics: Annotated[list[Topic], Meta(min_length=1, max_length=len(_LISTENERS))]
    after: (
        Annotated[Cursor, Meta(max_length=2 * ORIGINS_MAX, description="the last `cursor`, from any node")]
        | None
    ) = None
    secret: Annotated[
        Text, Meta(description="to get the messages that are addressed `to` it, and no others")
    ] = ""
    age_ms_max: Annotated[int, Meta(ge=0, le=KEPT_S * 1000)] = KEPT_S * 1000
    wait_ms: Annotated[int, Meta(ge=0, le=20_000)] = 0


async def post_listen(request: web.Request, body: ListenBody) -> Heard:
    """Wait for published messages

    Without `after`, it returns at once, with the cursor from which to listen.
    """
    for topic in body.topics:
        _check(request, f"listening to {topic}", _LISTENERS[topic])
    return await request.app[RELAY].listen(
        set(body.topics), address_of(body.secret), body.after, body.age_ms_max / 1000, body.wait_ms / 1000
    )


class CopiesBody(msgspec.Struct, forbid_unknown_fields=True):
    origin: Text
    copies: Annotated[list[BroadcastCopy], Meta(max_length=COUNT_MAX)]


async def post_copies(request: web.Request, body: CopiesBody) -> Published:
    """Between nodes: messages that were published on another node"""
    request.app[RELAY].add(body.origin, body.copies)
    return Published(len(body.copies))


async def get_consumers(node: NodeApi) -> ConsumersAnswer:
    """The nodes and remote workers that run tasks"""
    return await list_consumers(node)


class LengthAnswer(msgspec.Struct):
    waiting: Annotated[int, Meta(description="as in `GET /v1/queues`")]
    more: Annotated[bool, Meta(description="not all tasks were counted: the number is a lower bound")]


async def get_length(node: NodeApi, queue: str) -> LengthAnswer:
    """The length of a queue

    503: no task of this queue was found, but not all tasks could be counted.
    """
    found = await list_queues(node)
    waiting = sum(row.waiting for row in found.queues if row.queue == queue)
    if found.more and not waiting:
        raise Unavailable(f"the length of the queue {queue} is not known: not all tasks could be counted")
    return LengthAnswer(waiting, found.more)


class DelayedQuery(Query):
    after: After = ""


async def get_delayed(node: NodeApi, request: web.Request, query: DelayedQuery) -> DelayedAnswer:
    """Delayed tasks, with their arguments

    A worker's token must be for all queues. Continue while there is a `next`.
    """
    _check(request, "this", _PUBLISHERS["questions"])
    return await list_delayed(node, query.after)
