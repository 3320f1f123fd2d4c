"""What needs a person, the most harmful first."""

from __future__ import annotations

from contextlib import suppress

import msgspec
from msgspec.structs import asdict

from oncekeeper.errors import LogUnusable
from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import NodeApi
from oncekeeper.node.http.errors import ErrorsQuery, get_errors
from oncekeeper.node.http.requests import LocalQuery
from oncekeeper.node.http.status import get_status
from oncekeeper.node.views.attention.doubt_causes import doubt_groups, summaries_of
from oncekeeper.node.views.attention.needs import (
    CAUSE_HOURS,
    Causes,
    Need,
    Queues,
    Status,
    command_of,
    needs,
)
from oncekeeper.node.views.counts.queues import list_queues
from oncekeeper.node.views.runs.troubled_runs import TroubledRuns, troubled_runs, without_letters
from oncekeeper.node.views.task.inquiry import Inquiry


class NeedRow(Need, frozen=True):
    command: str = ""


class AttentionAnswer(msgspec.Struct):
    needs: list[NeedRow]


async def get_attention(node: NodeApi) -> AttentionAnswer:
    """What needs a person

    The most harmful problem comes first. `command` is a command that helps, or shows more. `since` is a time, or
    milliseconds ago.
    """
    status = msgspec.convert(await get_status(node, LocalQuery()), Status, from_attributes=True)
    queues = msgspec.convert(await list_queues(node, counts=False), Queues, from_attributes=True).queues
    doubts = await summaries_of(await doubt_groups(Inquiry(node)), node.ledger.time_at(wall_ms()))
    causes = Causes()
    if status.tasks["dead"]:
        found = await get_errors(node, ErrorsQuery(hours=CAUSE_HOURS))
        causes = msgspec.convert(found, Causes, from_attributes=True)
    runs = TroubledRuns([], 0)
    with suppress(LogUnusable):  # the nodes' notes tell of that
        runs = await troubled_runs(node, wall_ms())
    status, errors = without_letters(status, causes.errors, runs.letters)
    wanted = [*needs(status, doubts, errors, queues), *runs.needs]
    return AttentionAnswer([NeedRow(**asdict(need), command=command_of(need)) for need in wanted])
