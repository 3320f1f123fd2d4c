"""Lists the queues: their limits, whether they are paused, and how many tasks the nodes have of them."""

from __future__ import annotations

from itertools import chain
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from oncekeeper.declarations.limits import rate_text
from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import NodeApi, ask_all, fresh
from oncekeeper.node.operations.oldest import oldest_waiting
from oncekeeper.node.operations.queue_limits import known_queues
from oncekeeper.raft.ledger.limits import Limit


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


async def list_queues(node: NodeApi, local: bool = False) -> QueuesAnswer:
    """``local``: counts only the tasks of this node."""
    await fresh(node)
    now_ms = wall_ms()
    flows = [node.flow().queues]
    oldest = {name: max(0, now_ms - at_ms) for name, at_ms in (await oldest_waiting(node, now_ms)).items()}
    if not local:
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
        limits = shown_limit(name, node.ledger.limits.by_scope.get(f"queue:{name}"))
        row = QueueRow(name, False, None, None, handlers, limits, waiting, running, oldest.get(name))
        if setting := node.ledger.queues.get(name):
            row.paused, row.by = setting.paused, setting.by
            row.since_ms_ago = max(0, node.ledger.now_ms - setting.since_ms)
        rows.append(row)
    return QueuesAnswer(rows)


def shown_limit(queue: str, limit: Limit | None) -> LimitAnswer:
    if limit is None:
        return LimitAnswer(queue, None, None, 1, 0, None)
    rate = rate_text(limit.starts, limit.window_ms) or None
    by = "the application" if limit.owner == "code" else limit.by or None
    return LimitAnswer(queue, rate, limit.running or None, limit.weight, limit.reserved, by)
