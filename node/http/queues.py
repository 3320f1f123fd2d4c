"""Lists, pauses and resumes queues, lists handlers, and resumes partitions that wait for a person."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any

import msgspec
from msgspec import Meta
from msgspec.structs import asdict, fields

from oncekeeper.node.api import ApiError, NodeApi
from oncekeeper.node.http.requests import ActBody, LocalQuery, Text
from oncekeeper.node.operations.proposals import propose_one
from oncekeeper.node.operations.queue_limits import WantedLimit, as_declared, put_limit
from oncekeeper.node.operations.skip_partition import skip_partition
from oncekeeper.node.views.counts.queues import (
    LimitAnswer,
    QueuesAnswer,
    list_queues,
    meant_instead,
    shown_limit,
)
from oncekeeper.node.views.task.value_of_task import rule_text
from oncekeeper.raft.ledger.commands import PutQueue
from oncekeeper.worker.messages import HandlerInfo, HandlerTimes


async def get_queues(node: NodeApi, query: LocalQuery) -> QueuesAnswer:
    """Queues

    Lists the queues that a handler names, that have tasks, or that were ever paused. You may submit to any name.
    """
    return await list_queues(node, query.local)


class PauseBody(ActBody):
    only_known: Annotated[bool, Meta(description="404 if no handler, limit or task has this queue")] = False


class PausedAnswer(msgspec.Struct):
    queue: str
    paused: bool
    known: Annotated[bool, Meta(description="false: no handler, limit or task has this queue")] = True
    similar: Annotated[list[str], Meta(description="if it is not known: queues with similar names")] = []


async def post_pause(node: NodeApi, queue: str, body: PauseBody) -> PausedAnswer:
    """Pause a queue

    Running tasks continue, and no others start. You can pause a queue before its first task.
    """
    return await _put_queue(node, queue, True, body)


async def post_resume(node: NodeApi, queue: str, body: PauseBody) -> PausedAnswer:
    """Resume a paused queue"""
    return await _put_queue(node, queue, False, body)


async def _put_queue(node: NodeApi, queue: str, paused: bool, body: PauseBody) -> PausedAnswer:
    similar = await meant_instead(node, queue)
    if similar is not None and body.only_known and not node.ledger.paused(queue):
        hint = f"; did you mean {similar[0]!r}?" if similar else ""
        raise ApiError(404, f"no handler or task has the queue {queue!r}{hint}", "queue", similar=similar)
    await propose_one(node, PutQueue(queue, paused, body.name()), "the change")
    return PausedAnswer(queue, paused, similar is None, similar or [])


class LimitBody(ActBody, kw_only=True):
    """What to change. A field that is left out stays as it is. "none" removes a limit."""

    rate: Text | None = None
    concurrency: int | Text | None = None
    weight: int | None = None
    reserved: int | None = None
    as_declared: bool = False
    """Take back what people have set: the application's limits hold again."""
    is_new: bool = False
    """Set limits of a queue that nobody has named yet."""


async def post_limits(node: NodeApi, queue: str, body: LimitBody) -> LimitAnswer:
    """Change the limits and the share of a queue

    The change holds for all nodes, and survives restarts.
    """
    if body.as_declared:
        return shown_limit(queue, await as_declared(node, queue))
    wanted = WantedLimit(body.rate, body.concurrency, body.weight, body.reserved)
    return shown_limit(queue, await put_limit(node, queue, wanted, body.name(), is_new=body.is_new))


class Learned(msgspec.Struct):
    kind: str
    length: str


_NOT_SHOWN = frozenset({"queues", "app", "plain_types"})
"""Fields of HandlerInfo that are the same for all handlers, or only for the node."""
_Rule = Annotated[str | None, Meta(description="`per` in words")]

if TYPE_CHECKING:
    HandlerRow = Any
else:
    HandlerRow = msgspec.defstruct(
        "HandlerRow",
        [(field.name, field.type) for field in fields(HandlerInfo) if field.name not in _NOT_SHOWN]
        + [("learned", Learned | None), ("measured", HandlerTimes), ("rule", _Rule)],
    )


class HandlersAnswer(msgspec.Struct):
    app: str
    handlers: list[HandlerRow]
    coordinate_only: bool = False  # then the handlers are those that remote workers have declared


async def get_handlers(node: NodeApi) -> HandlersAnswer:
    """The handlers of the application"""
    rows = []
    measured = node.flow().handlers
    for name, info in sorted(node.handlers.items()):
        learned = node.ledger.classes.get(name)
        shown = Learned(learned.kind, learned.length) if learned is not None else None
        declared = {field: value for field, value in asdict(info).items() if field not in _NOT_SHOWN}
        rows.append(HandlerRow(**declared, learned=shown, measured=measured[name], rule=rule_text(info.per)))
    return HandlersAnswer(node.identity.app, rows, node.identity.coordinate_only)


# --- partitions that wait ------------------------------------------------------------------------------------


class SkipBody(ActBody, kw_only=True):
    partition: int


class SkippedAnswer(msgspec.Struct):
    partition: int
    owner: str
    outcome: str = "goes on"


async def post_skip(node: NodeApi, query: LocalQuery, body: SkipBody) -> SkippedAnswer:
    """Accept that the log has lost tasks

    If the log has deleted tasks before they ran, their partition waits, and its owner's `notes` say so. This
    request lets it continue. 409: the partition does not wait.
    """
    return SkippedAnswer(body.partition, await skip_partition(node, body.partition, body.name(), query.local))
