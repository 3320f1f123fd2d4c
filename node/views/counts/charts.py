"""Adds up what all nodes have counted in the last hour, day or week (node/history/sums.py)."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Annotated, Any
from urllib.parse import urlencode

import msgspec
from msgspec import Meta

from oncekeeper.node.api import NodeApi
from oncekeeper.node.fan_out import Faults, MissingAnswer, ask_all, faults_of
from oncekeeper.node.history.sums import PERIODS, LocalSums, Period, PeriodName, Sum
from oncekeeper.node.views.task.shared_history import DATABASE, read_shared, shared_history
from oncekeeper.node.views.task.texts import when


class Figures(msgspec.Struct, kw_only=True):
    """An attempt counts at the time when it ended."""

    executed: Annotated[int | None, Meta(description="tasks; null: no node has data of this time")] = None
    failed: Annotated[int | None, Meta(description="attempts, also those that ended in doubt")] = None
    dead: Annotated[int | None, Meta(description="failed attempts that had no retry left")] = None
    wait_ms_mean: Annotated[
        float | None, Meta(description="from when a task could run to its first start")
    ] = None
    wait_ms_max: int | None = None
    run_ms_mean: Annotated[float | None, Meta(description="of an attempt")] = None


class StepRow(Figures, kw_only=True):
    at: Annotated[str | None, Meta(description="when it begins")]
    per_second: Annotated[float | None, Meta(description="executed tasks; the last step ends now")] = None
    lacks: Annotated[list[str], Meta(description="nodes whose attempts may be missing in this step")] = []


class SumRow(Figures, kw_only=True):
    queue: Annotated[str, Meta(description="`*`: all that a node had no room to name")]
    handler: str | None = None


class ChartsAnswer(msgspec.Struct, kw_only=True):
    step_ms: int
    steps: Annotated[list[StepRow], Meta(description="the oldest first")]
    total: Figures
    queues: list[SumRow]
    handlers: Annotated[list[SumRow], Meta(description="those with the most attempts first")]
    handlers_more: Annotated[int, Meta(description="how many `limit` has left out")]
    executed_after_doubt: Annotated[
        int, Meta(description="further tasks, of any queue, that were in doubt, and resolved as executed")
    ]
    since: Annotated[dict[str, str | None], Meta(description="when each node began to count")]
    unreachable: list[str]
    faults: Faults = {}


async def own_sums(node: NodeApi, period: PeriodName, now_ms: int, queue: str, handler: str) -> LocalSums:
    if (history := shared_history(node)) is not None:
        await history.shipped()  # PostgreSQL answers for all containers, so that nothing counts twice
        return LocalSums([], [], [], [], 0)
    return await asyncio.to_thread(node.records.sums, PERIODS[period], now_ms, queue, handler)


async def charts(
    node: NodeApi, period: PeriodName, now_ms: int, queue: str, handler: str, limit: int
) -> ChartsAnswer:
    # All nodes use our clock, so that they mean the same steps.
    query = urlencode({"local": 1, "period": period, "now_ms": now_ms, "queue": queue, "handler": handler})
    own, (answers, silent) = await asyncio.gather(
        own_sums(node, period, now_ms, queue, handler), ask_all(node, f"/v1/charts?{query}", LocalSums)
    )
    if found := await read_shared(
        node, lambda one: [one.sums(PERIODS[period], now_ms, queue, handler)], silent
    ):
        return united({DATABASE: found[0]}, {}, PERIODS[period], now_ms, limit)
    for name, missing in silent.items():
        if missing.lacks_route:
            silent[name] = missing._replace(why=f"{missing.why}. Its release has no charts")
    return united({node.identity.node: own, **answers}, silent, PERIODS[period], now_ms, limit)


def united(
    found: Mapping[str, LocalSums],
    silent: Mapping[str, MissingAnswer],
    period: Period,
    now_ms: int,
    limit: int,
) -> ChartsAnswer:
    total = Sum()
    queues: dict[str, Sum] = defaultdict(Sum)
    handlers: dict[tuple[str, str], Sum] = defaultdict(Sum)
    for known in found.values():
        for queue, handler, each in known.handlers:
            for whole in (total, queues[queue], handlers[queue, handler]):
                whole.add(each)
    busiest = sorted(handlers.items(), key=lambda row: (-row[1].executed - row[1].failed, row[0]))
    began_ms = {name: known.spans[0][0] if known.spans else 0 for name, known in sorted(found.items())}
    # Every node records all resolutions. But a node that has joined later records old ones at a wrong time.
    oldest = min(began_ms, key=lambda name: began_ms[name] or now_ms)
    return ChartsAnswer(
        step_ms=period.step_ms,
        steps=_steps(found, silent, period, now_ms),
        total=Figures(**_figures(total)),
        queues=[SumRow(queue=queue, **_figures(queues[queue])) for queue in sorted(queues)],
        handlers=[SumRow(queue=name[0], handler=name[1], **_figures(each)) for name, each in busiest[:limit]],
        handlers_more=max(0, len(busiest) - limit),
        executed_after_doubt=found[oldest].after_doubt,
        since={name: when(at_ms) for name, at_ms in began_ms.items()},
        unreachable=sorted(silent),
        faults=faults_of(silent),
    )


def _steps(
    found: Mapping[str, LocalSums], silent: Iterable[str], period: Period, now_ms: int
) -> list[StepRow]:
    begins = range(period.first_ms(now_ms), now_ms + 1, period.step_ms)
    sums: dict[int, Sum] = defaultdict(Sum)
    lacks = {at_ms: [*silent] for at_ms in begins}
    seen: set[int] = set()
    for name, known in found.items():
        for at_ms, each in known.steps:
            sums[at_ms].add(each)
        whole: set[int] = set()
        for began_ms, until_ms in known.spans:
            for at_ms in range(
                max(begins.start, began_ms - began_ms % period.step_ms), until_ms + 1, begins.step
            ):
                seen.add(at_ms)
                if began_ms <= at_ms and until_ms >= min(now_ms, at_ms + period.step_ms):
                    whole.add(at_ms)
        for at_ms in lacks.keys() - whole.difference(known.unnamed):
            lacks[at_ms].append(name)
    rows = []
    for at_ms in begins:
        row = StepRow(at=when(at_ms))
        if at_ms in seen or at_ms in sums:
            per_second = sums[at_ms].executed * 1000 / min(period.step_ms, now_ms - at_ms + 1)
            row = StepRow(at=row.at, per_second=round(per_second, 6), **_figures(sums[at_ms]))
        row.lacks = sorted(lacks[at_ms])
        rows.append(row)
    return rows


def _figures(of: Sum) -> dict[str, Any]:
    return {
        "executed": of.executed,
        "failed": of.failed,
        "dead": of.dead,
        "wait_ms_mean": round(of.waited_ms / of.waits, 3) if of.waits else None,
        "wait_ms_max": of.waited_ms_max if of.waits else None,
        "run_ms_mean": round(of.ran_us / of.runs / 1000, 4) if of.runs else None,
    }
