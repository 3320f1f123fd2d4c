"""Why tasks wait for a person, by cause."""

from __future__ import annotations

import asyncio
from typing import Annotated

import msgspec
from msgspec import Meta

from oncekeeper.dedup.ids import id_text
from oncekeeper.dedup.suspects import sort_key
from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import NodeApi
from oncekeeper.node.fan_out import Faults, faults_of
from oncekeeper.node.http.requests import LocalQuery, Text
from oncekeeper.node.views.attention.doubt_causes import LocalDoubts, doubt_groups, own_doubts, summaries_of
from oncekeeper.node.views.attention.needs import DoubtCause
from oncekeeper.node.views.task.attempts import doubt_of
from oncekeeper.node.views.task.inquiry import Inquiry

LISTED_MAX = 250_000  # tasks of one answer; so many keys and fences take 11 MB


class DoubtCausesQuery(LocalQuery):
    cause: Annotated[Text, Meta(description="only this cause, and with its tasks")] = ""
    handler: Annotated[Text, Meta(description="only the tasks of this handler")] = ""


class DoubtCausesAnswer(msgspec.Struct, kw_only=True):
    causes: list[DoubtCause]
    ids: Annotated[list[str], Meta(description="with `cause`: its tasks, up to 250,000")] = []
    fences: Annotated[list[int], Meta(description="of each id, for /v1/suspects/rule")] = []
    example: Annotated[str, Meta(description="with `cause`: why its `task` is in doubt")] = ""
    stale: bool = False
    unreachable: Annotated[list[str], Meta(description="they may know the causes of some tasks")] = []
    faults: Faults = {}


async def get_doubt_causes(node: NodeApi, query: DoubtCausesQuery) -> DoubtCausesAnswer | LocalDoubts:
    """Tasks that wait for a person, by cause

    Up to 100 causes, the one with the most tasks first. An error has the same `cause` as in `/v1/errors`.
    """
    if query.local:
        return await own_doubts(node)
    inquiry = Inquiry(node)
    await inquiry.catch_up()
    groups = [
        each for each in await doubt_groups(inquiry, query.handler) if query.cause in ("", each.cause.id)
    ]
    answer = DoubtCausesAnswer(causes=await summaries_of(groups, node.ledger.time_at(wall_ms())))
    if query.cause and groups:
        tasks = groups[0].tasks
        listed = (await asyncio.to_thread(sorted, tasks, key=sort_key))[:LISTED_MAX]
        answer.ids = [id_text(task_id) for task_id in listed]
        answer.fences = [tasks[task_id].fence for task_id in listed]
        first = listed[0]
        answer.example = doubt_of(node.ledger.describe(first), (await inquiry.attempts([first]))[first])
    answer.stale = inquiry.is_stale
    answer.unreachable = sorted(inquiry.silent)
    answer.faults = faults_of(inquiry.silent)
    return answer
