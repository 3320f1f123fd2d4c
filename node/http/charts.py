"""The figures of the last hour, day and week."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import ApiError, NodeApi
from oncekeeper.node.history.sums import LocalSums, PeriodName
from oncekeeper.node.http.requests import LocalQuery, Text
from oncekeeper.node.views.counts.charts import ChartsAnswer, charts, own_sums


class ChartsQuery(LocalQuery):
    period: Annotated[PeriodName, Meta(description="its steps take a minute, ten minutes or an hour")] = (
        "hour"
    )
    queue: Annotated[Text, Meta(description="only this queue")] = ""
    handler: Annotated[Text, Meta(description="only this handler")] = ""
    limit: Annotated[int, Meta(ge=0, le=10_000, description="at most so many rows of handlers")] = 200
    now_ms: Annotated[int, Meta(ge=0, le=2**53, description="with `local`: the asking node's clock")] = 0


async def get_charts(node: NodeApi, query: ChartsQuery) -> ChartsAnswer | LocalSums:
    """Tasks per second, failures, waiting time and run time

    For each step of the last hour, day or week, and for each queue and handler. The figures of a removed node
    are missing.
    """
    if query.local:
        return await own_sums(node, query.period, query.now_ms or wall_ms(), query.queue, query.handler)
    if query.now_ms:
        raise ApiError(400, "now_ms: is only for requests with local=1", "now_ms")
    return await charts(node, query.period, wall_ms(), query.queue, query.handler, query.limit)
