"""Lists the tasks that are in doubt, with what the ledger and the log know of them."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from oncekeeper.dedup.ids import id_text, parse_id
from oncekeeper.node.api import NodeApi, fresh
from oncekeeper.node.operations.lookup import messages_of
from oncekeeper.node.operations.texts import read_id

NAMED_AT_ONCE = 20  # messages to read at a time; the node's own work waits for the log's thread meanwhile


class SuspectRow(msgspec.Struct, kw_only=True):
    id: str
    fence: int
    node: str
    incarnation: int
    attempt: int
    why: str
    since_ms_ago: int
    testified_started: int
    held: bool
    held_by: str | None
    reason: str | None
    handler: str | None = None
    queue: str | None = None
    has_check: Annotated[bool, Meta(description="whether /v1/suspects/check can ask again")] = False


class SuspectsAnswer(msgspec.Struct):
    suspects: list[SuspectRow]
    next: str | None
    total: int
    held: int
    stale: bool


async def list_suspects(node: NodeApi, limit: int, after: str) -> SuspectsAnswer:
    is_fresh = await fresh(node)
    rows, following = suspects_page(node, limit, after)
    for at in range(0, len(rows), NAMED_AT_ONCE):
        some = [parse_id(row.id) for row in rows[at : at + NAMED_AT_ONCE]]
        named = await node.with_log(lambda log, some=some: messages_of(log, some))  # type: ignore[misc]
        for row, task_id in zip(rows[at : at + NAMED_AT_ONCE], some, strict=True):
            batch, reason = named.get(task_id, (None, None))
            if batch is not None:
                row.handler, row.queue = batch.handler, batch.queue
                info = node.handlers.get(batch.handler)
                row.has_check = row.held and info is not None and info.on_doubt == "check"
            row.reason = row.reason or reason
    counts = node.ledger.counts()
    return SuspectsAnswer(rows, following, counts.suspect, counts.held, stale=not is_fresh)


def suspects_page(node: NodeApi, limit: int, after: str) -> tuple[list[SuspectRow], str | None]:
    rows: list[SuspectRow] = []
    for run in node.ledger.suspects(read_id(after, "after") if after else None, limit + 1):
        one = run.suspect
        since_ms_ago = max(0, node.ledger.now_ms - one.since_ms)
        for task_id in run.ids:
            row = SuspectRow(
                id=id_text(task_id), fence=one.fence, node=one.node, incarnation=one.incarnation,
                attempt=one.attempt, why=one.why, since_ms_ago=since_ms_ago,
                testified_started=len(one.testified), held=bool(one.held_by), held_by=one.held_by or None,
                reason=one.held_reason or None,
            )  # fmt: skip
            rows.append(row)
    return rows[:limit], rows[limit - 1].id if len(rows) > limit else None
