"""Lists, pauses and resumes queues, lists handlers, and lets partitions go on that wait for a person."""

from __future__ import annotations

import logging
from itertools import chain
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
from msgspec import Meta
from msgspec.structs import asdict, fields

from oncekeeper.declarations.limits import rate_text
from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import ApiError, NodeApi, PeerUnreachable, ask_all, fresh, tell_all
from oncekeeper.node.http.requests import ActBody, LocalQuery, Text
from oncekeeper.node.operations.cancel_and_retry import propose_one
from oncekeeper.node.operations.oldest import oldest_waiting
from oncekeeper.node.operations.queue_limits import WantedLimit, as_declared, known_queues, put_limit
from oncekeeper.raft.ledger.commands import PutQueue
from oncekeeper.raft.ledger.limits import Limit
from oncekeeper.worker.messages import HandlerInfo, HandlerTimes

PEER_MS = 5_000

_log = logging.getLogger("oncekeeper.node")


class LimitAnswer(msgspec.Struct):
    """The limits and the share of a queue. Null means: no limit."""

    queue: str
    rate: str | None
    concurrency: int | None
    weight: int
    reserved: int
    set_by: str | None  # null: nobody has set anything; "the application": its code declares it


class QueueRow(msgspec.Struct):
    queue: str
    paused: bool
    by: str | None
    since_ms_ago: int | None
    handlers: list[str]
    limits: LimitAnswer
    waiting: int  # tasks that nodes have read, and not begun
    running: int
    oldest_ms_ago: Annotated[
        int | None, Meta(description="since when the oldest task could run that no node has begun")
    ]


class QueuesAnswer(msgspec.Struct):
    queues: list[QueueRow]


async def get_queues(node: NodeApi, query: LocalQuery) -> QueuesAnswer:
    """Queues

    Those that a handler names, and those that were ever paused. Any other name is a queue, too.
    """
    await fresh(node)
    now_ms = wall_ms()
    flows = [node.flow().queues]
    oldest = {name: max(0, now_ms - at_ms) for name, at_ms in (await oldest_waiting(node, now_ms)).items()}
    if not query.local:
        answers, _ = await ask_all(node, "/v1/queues?local=1", dict[str, Any])
        for row in chain.from_iterable(answer.get("queues", ()) for answer in answers.values()):
            flows.append({row["queue"]: (row["waiting"], row["running"])})
            if (ms_ago := row.get("oldest_ms_ago")) is not None:  # release 107214b7 lacks this field
                oldest[row["queue"]] = max(ms_ago, oldest.get(row["queue"], 0))
    rows = []
    for name in sorted(known_queues(node).union(oldest, *flows) - {""}):
        handlers = sorted(info.name for info in node.handlers.values() if info.queue == name)
        counts = [flow.get(name, (0, 0)) for flow in flows]
        waiting, running = (sum(each) for each in zip(*counts, strict=True))
        limits = _shown(name, node.ledger.limits.by_scope.get(f"queue:{name}"))
        row = QueueRow(name, False, None, None, handlers, limits, waiting, running, oldest.get(name))
        if setting := node.ledger.queues.get(name):
            row.paused, row.by = setting.paused, setting.by
            row.since_ms_ago = max(0, node.ledger.now_ms - setting.since_ms)
        rows.append(row)
    return QueuesAnswer(rows)


class PausedAnswer(msgspec.Struct):
    queue: str
    paused: bool


async def post_pause(node: NodeApi, queue: str, body: ActBody) -> PausedAnswer:
    """Start nothing more of a queue

    What runs goes on.
    """
    await propose_one(node, PutQueue(queue, True, body.name()), "the change")
    return PausedAnswer(queue, True)


async def post_resume(node: NodeApi, queue: str, body: ActBody) -> PausedAnswer:
    """Let a queue go on"""
    await propose_one(node, PutQueue(queue, False, body.name()), "the change")
    return PausedAnswer(queue, False)


class LimitBody(ActBody, kw_only=True):
    """What to change. Left out: it stays as it is. "none" removes a limit."""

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

    For all nodes, and lastingly.
    """
    if body.as_declared:
        return _shown(queue, await as_declared(node, queue))
    wanted = WantedLimit(body.rate, body.concurrency, body.weight, body.reserved)
    return _shown(queue, await put_limit(node, queue, wanted, body.name(), is_new=body.is_new))


def _shown(queue: str, limit: Limit | None) -> LimitAnswer:
    if limit is None:
        return LimitAnswer(queue, None, None, 1, 0, None)
    rate = rate_text(limit.starts, limit.window_ms) or None
    by = "the application" if limit.owner == "code" else limit.by or None
    return LimitAnswer(queue, rate, limit.running or None, limit.weight, limit.reserved, by)


class Learned(msgspec.Struct):
    kind: str
    length: str


_OF_THE_APP = frozenset({"queues", "app"})
"""Fields of HandlerInfo that are the same for all handlers."""

if TYPE_CHECKING:
    HandlerRow = Any
else:
    HandlerRow = msgspec.defstruct(
        "HandlerRow",
        [(field.name, field.type) for field in fields(HandlerInfo) if field.name not in _OF_THE_APP]
        + [("learned", Learned | None), ("measured", HandlerTimes)],
    )


class HandlersAnswer(msgspec.Struct):
    app: str
    handlers: list[HandlerRow]


async def get_handlers(node: NodeApi) -> HandlersAnswer:
    """What the application registers"""
    rows = []
    measured = node.flow().handlers
    for name, info in sorted(node.handlers.items()):
        learned = node.ledger.classes.get(name)
        shown = Learned(learned.kind, learned.length) if learned is not None else None
        declared = {field: value for field, value in asdict(info).items() if field not in _OF_THE_APP}
        rows.append(HandlerRow(**declared, learned=shown, measured=measured[name]))
    return HandlersAnswer(node.identity.app, rows)


# --- partitions that wait ------------------------------------------------------------------------------------


class SkipBody(ActBody, kw_only=True):
    partition: int


class SkippedAnswer(msgspec.Struct):
    partition: int
    owner: str
    outcome: str = "goes on"


async def post_skip(node: NodeApi, query: LocalQuery, body: SkipBody) -> SkippedAnswer:
    """Accept that a log deleted tasks unread

    Where the log's retention passed a position that was not committed, the partition waits, and its owner's
    `notes` say so. 409: the partition does not wait.
    """
    # Only the owner of the partition knows that the partition waits, and only the owner can go on.
    # So this node asks all others.
    by = body.name()
    if node.skip(body.partition):
        _log.warning("partition %d may pass what was deleted: so says %s", body.partition, by)
        return SkippedAnswer(body.partition, node.identity.node)
    if not query.local:
        asked = {"partition": body.partition, "by": by}
        answers = await tell_all(node, "/v1/partitions/skip?local=1", asked, PEER_MS)
        for name, answer in answers.items():
            if not isinstance(answer, PeerUnreachable) and answer.status == 200:
                return SkippedAnswer(body.partition, name)
        silent = [name for name, answer in answers.items() if isinstance(answer, PeerUnreachable)]
        if silent:
            raise ApiError(
                503,
                f"partition {body.partition}: nobody who answered has it, and {', '.join(silent)} did not",
            )
    raise ApiError(
        409, f"partition: {body.partition} does not wait for anybody's word; nothing was changed", "partition"
    )
