"""Lists the tasks that may have taken effect twice, and lets people dismiss that (raft/ledger/late_reports.py)."""

from __future__ import annotations

from itertools import islice
from typing import Annotated

import msgspec
from msgspec import Meta

from oncekeeper.dedup.ids import id_text
from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import NodeApi, fresh
from oncekeeper.node.http.requests import PRINTABLE, Query
from oncekeeper.node.http.task_changes import ManyAnswer, ManyBody, RefusedRow
from oncekeeper.node.http.tasks import MANY_MAX
from oncekeeper.node.operations.dismiss import dismiss
from oncekeeper.node.views.task.texts import read_id


class LateEffectsQuery(Query):
    limit: Annotated[int, Meta(ge=1, le=MANY_MAX)] = 100


class LateEffectRow(msgspec.Struct):
    id: str
    attempt: int
    node: str
    finished: Annotated[bool, Meta(description="false: it ran on, and has no clear end")]
    since_ms_ago: int


class LateEffectsAnswer(msgspec.Struct):
    tasks: list[LateEffectRow]
    total: int
    stale: bool


async def get_late_effects(node: NodeApi, query: LateEffectsQuery) -> LateEffectsAnswer:
    """Tasks that may have taken effect twice

    An attempt of each went on after it had been resolved as not executed, as when a frozen machine wakes.
    """
    is_fresh = await fresh(node)
    found = node.ledger.late_effects()
    now_ms = node.ledger.time_at(wall_ms())
    rows = (
        LateEffectRow(
            id_text(task_id), effect.attempt, effect.node, effect.has_finished, now_ms - effect.at_ms
        )
        for ids, effect in found
        for task_id in ids
    )
    total = sum(len(ids) for ids, _ in found)
    return LateEffectsAnswer(list(islice(rows, query.limit)), total, stale=not is_fresh)


class DismissBody(ManyBody, kw_only=True):
    reason: Annotated[str, Meta(max_length=1000, pattern=PRINTABLE)] = ""


async def post_dismiss(node: NodeApi, body: DismissBody) -> ManyAnswer:
    """Dismiss the warning that tasks may have taken effect twice

    It changes nothing else. `refused` names the tasks without such a warning. Asking again is safe.
    """
    ids = list(dict.fromkeys(read_id(given, f"ids[{at}]") for at, given in enumerate(body.ids)))
    others = await dismiss(node, ids, body.name(), body.reason)
    refused = [RefusedRow(id_text(task_id), "nothing says that it took effect twice") for task_id in others]
    return ManyAnswer(len(ids) - len(refused), refused)
