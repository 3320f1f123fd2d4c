"""Lists the queues: their limits, whether they are paused, and how many tasks they have."""

from __future__ import annotations

import asyncio
import difflib
from collections import Counter
from itertools import chain
from typing import Annotated, Any, NamedTuple

import msgspec
from msgspec import Meta

from oncekeeper.declarations.limits import rate_text
from oncekeeper.errors import LogUnusable
from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import NodeApi, cache_of, fresh
from oncekeeper.node.fan_out import ask_all
from oncekeeper.node.views.counts.census import Budget, Census, take_census
from oncekeeper.node.views.counts.oldest import oldest_waiting
from oncekeeper.node.views.counts.open_tasks import Positions, counted_max, positions_of, stored_of_paused
from oncekeeper.node.views.task.served_queues import known_queues, named_queues
from oncekeeper.node.views.task.state import Reason, ShownState
from oncekeeper.raft.ledger.limits import Limit

BUDGET = Budget(entries=200_000, bytes=256 << 20, seconds=3.0)
KEPT_MS_AN_ENTRY = 0.3
"""A large census is used again for this long, so that a console which asks each second costs the node little."""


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
    waiting: Annotated[int, Meta(description="also those that are paused, or wait for other tasks")]
    running: int
    oldest_ms_ago: Annotated[
        int | None, Meta(description="since when the oldest task could run that no node has begun")
    ]
    delayed: int = 0
    dependent: Annotated[int, Meta(description="those of the waiting tasks that wait for other tasks")] = 0
    known: Annotated[bool, Meta(description="false: no handler, limit or task has this queue")] = True


class QueuesAnswer(msgspec.Struct):
    queues: list[QueueRow]
    more: Annotated[bool, Meta(description="not all tasks were counted: the numbers are lower bounds")] = (
        False
    )
    counted_ms_ago: Annotated[int, Meta(description="many tasks are not counted anew for each request")] = 0


class _Kept(NamedTuple):
    at_ms: int
    census: Census


class _LargeCensus:
    last: asyncio.Task[_Kept] | None = None


async def list_queues(node: NodeApi, local: bool = False, counts: bool = True) -> QueuesAnswer:
    """``local``: asks no other node. With ``local``, or without ``counts``, only tasks in memory are counted."""
    await fresh(node)
    now_ms = wall_ms()
    oldest = {name: max(0, now_ms - at_ms) for name, at_ms in (await oldest_waiting(node, now_ms)).items()}
    flows = [node.flow().queues]
    known = named_queues(node).union(
        oldest, *flows, (queue for (queue, *_), n in node.counts.attempts.items() if n)
    )
    if not local:
        answers, _ = await ask_all(node, "/v1/queues?local=1", dict[str, Any])
        for row in chain.from_iterable(answer.get("queues", ()) for answer in answers.values()):
            flows.append({row["queue"]: (row["waiting"], row["running"])})
            if row.get("known", row.get("handlers")):  # earlier releases lack the field
                known.add(row["queue"])
            if (ms_ago := row.get("oldest_ms_ago")) is not None:  # release 107214b7 lacks this field
                oldest[row["queue"]] = max(ms_ago, oldest.get(row["queue"], 0))
    counted = await _counted(node, now_ms) if counts and not local else None
    kept, stored = counted or (_Kept(now_ms, Census(is_whole=False)), {})
    census = kept.census
    known.update(group.queue for group in census.groups)
    rows = []
    for name in sorted(known_queues(node).union(known, oldest, *flows) - {""}):
        handlers = sorted(info.name for info in node.handlers.values() if info.queue == name)
        in_memory = [sum(each) for each in zip(*(flow.get(name, (0, 0)) for flow in flows), strict=True)]
        waiting, running = (
            census.count(queue=name, state=state) for state in (ShownState.WAITING, ShownState.RUNNING)
        )
        if not census.is_whole:
            waiting = max(waiting, in_memory[0], stored.get(name, 0))
            running = max(running, in_memory[1])
        limits = shown_limit(name, node.ledger.limits.by_scope.get(f"queue:{name}"))
        row = QueueRow(name, False, None, None, handlers, limits, waiting, running, oldest.get(name))
        if census.is_whole and not waiting:
            row.oldest_ms_ago = None  # it was found some seconds ago, and that task has started since
        row.delayed = census.count(queue=name, state=ShownState.DELAYED)
        row.dependent = census.count(queue=name, reason=Reason.DEPENDENCY)
        row.known = name in known or waiting + running > 0
        if setting := node.ledger.queues.get(name):
            row.paused = setting.paused
            row.by = setting.by
            row.since_ms_ago = max(0, node.ledger.time_at(now_ms) - setting.since_ms)
        rows.append(row)
    return QueuesAnswer(rows, not census.is_whole, max(0, now_ms - kept.at_ms))


async def _counted(node: NodeApi, now_ms: int) -> tuple[_Kept, dict[str, int]] | None:
    """Returns a census. If it is not whole, returns also a lower bound of each queue's stored tasks."""
    try:
        at = await node.with_log(positions_of)
        kept = await _census(node, at, now_ms)
        queues = () if kept.census.is_whole else node.ledger.paused_queues()
        stored = Counter[str]()
        for number, untimed in at.untimed.items():
            if number in at.queues:
                stored[at.queues[number]] += untimed
            for name in () if at.queues else queues:
                stored[name] += await stored_of_paused(node, at, number, name)
        return kept, stored
    except LogUnusable:
        return None  # the node says elsewhere what is wrong with its log


async def _census(node: NodeApi, at: Positions, now_ms: int) -> _Kept:
    async def take() -> _Kept:
        return _Kept(now_ms, await take_census(node, starts, BUDGET))

    cache = cache_of(node, _LargeCensus)
    starts = {number: at.committed.get(number, 0) for number in at.ends}
    if sum(at.ends.values()) - sum(starts.values()) + sum(at.stored.values()) <= counted_max(node):
        cache.last = None
        return await take()
    last = cache.last
    if last is None or (last.done() and not _is_recent(last, now_ms)):
        last = cache.last = asyncio.create_task(take())
    return await asyncio.shield(last)  # other requests may wait for it, too


def _is_recent(last: asyncio.Task[_Kept], now_ms: int) -> bool:
    if last.cancelled() or last.exception() is not None:
        return False
    at_ms, census = last.result()
    cost = census.entries if census.is_whole else BUDGET.entries
    return 0 <= now_ms - at_ms < cost * KEPT_MS_AN_ENTRY


async def meant_instead(node: NodeApi, queue: str) -> list[str] | None:
    """Returns None if a handler, a limit or a task has this queue. Otherwise returns similar names."""
    if queue in named_queues(node):
        return None
    known = [row.queue for row in (await list_queues(node)).queues if row.known]
    return None if queue in known else difflib.get_close_matches(queue, known)


def shown_limit(queue: str, limit: Limit | None) -> LimitAnswer:
    if limit is None:
        return LimitAnswer(queue, None, None, 1, 0, None)
    rate = rate_text(limit.starts, limit.window_ms) or None
    by = "the application" if limit.owner == "code" else limit.by or None
    return LimitAnswer(queue, rate, limit.running or None, limit.weight, limit.reserved, by)
