"""Lists the tasks that are in doubt, with what the ledger and the log know of them."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Annotated

import msgspec
from msgspec import Meta

from oncekeeper.dedup.ids import TaskId, id_text, parse_id
from oncekeeper.log.locating import entries_of, parked_among, parked_messages
from oncekeeper.log.port import TaskLog
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import NodeApi
from oncekeeper.node.fan_out import Faults, faults_of
from oncekeeper.node.telemetry.stall import NOT_IN_LOG
from oncekeeper.node.views.search.wanted_tasks import WantedTasks
from oncekeeper.node.views.task.attempts import cause_of_doubt, doubt_of
from oncekeeper.node.views.task.inquiry import Inquiry
from oncekeeper.node.views.task.state import due_ms_of
from oncekeeper.node.views.task.texts import read_id

LOOKED_AT = 200  # tasks that a filtered search looks at for one page, at least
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
    doubt: Annotated[str, Meta(description="why it is unknown whether the task took effect")] = ""
    cause: Annotated[str, Meta(description="of the doubt, as in /v1/suspects/causes")] = ""
    lacks_worker: Annotated[str, Meta(description="why no remote worker can ask its check now")] = ""
    due_in_ms: Annotated[int, Meta(description="no node decides about the task before it is due")] = 0


class SuspectsAnswer(msgspec.Struct):
    suspects: list[SuspectRow]
    next: str | None
    total: Annotated[int, Meta(description="of all queues and handlers")]
    held: Annotated[int, Meta(description="those of `total` that wait for a person")]
    stale: bool
    unreachable: Annotated[list[str], Meta(description="a `doubt` may lack an error that they know")] = []
    faults: Faults = {}


async def list_suspects(node: NodeApi, wanted: WantedTasks) -> SuspectsAnswer:
    inquiry = Inquiry(node)
    await inquiry.catch_up()
    rows, following = await find_suspects(inquiry, wanted)
    counts = node.ledger.counts()
    silent = inquiry.silent
    return SuspectsAnswer(
        rows, following, counts.suspect, counts.held, inquiry.is_stale, sorted(silent), faults_of(silent)
    )


async def find_suspects(inquiry: Inquiry, wanted: WantedTasks) -> tuple[list[SuspectRow], str | None]:
    """Returns a page in the order of the ids, and where the next one begins."""
    is_filtered = (
        wanted.queue or wanted.handler or wanted.error or wanted.cause or wanted.since or wanted.until
    )
    node = inquiry.node
    now_ms = wall_ms()
    rows, following = suspects_page(node, max(wanted.limit, LOOKED_AT if is_filtered else 0), wanted.after)
    standings = {row.id: node.ledger.describe(parse_id(row.id)) for row in rows}
    await _name(node, rows)
    rows = [
        row
        for row in rows
        if wanted.fits(row.queue or "", row.handler or "") and wanted.fits_time(now_ms - row.since_ms_ago)
    ]
    attempts = await inquiry.attempts([parse_id(row.id) for row in rows if row.why == "doubt"])
    for row in rows:
        own = [each for each in attempts.get(parse_id(row.id), ()) if each.fence == row.fence]
        row.doubt = doubt_of(standings[row.id], own)
        row.cause = cause_of_doubt(
            row.why, row.reason or "", next((each.cause for each in own if each.cause), None)
        ).id
    rows = [row for row in rows if wanted.cause in ("", row.cause)]
    rows = [row for row in rows if wanted.fits_error(row.doubt, row.reason or "")]
    return rows[: wanted.limit], rows[wanted.limit - 1].id if len(rows) > wanted.limit else following


async def _name(node: NodeApi, rows: list[SuspectRow]) -> None:
    """Adds what the task log says."""
    for at in range(0, len(rows), NAMED_AT_ONCE):
        some = [parse_id(row.id) for row in rows[at : at + NAMED_AT_ONCE]]
        named = await node.with_log(partial(messages_of, ids=some))
        undecided = [each for each in some if not node.ledger.describe(each).held_by]
        dues_ms = await node.with_log(partial(_dues_ms, undecided)) if undecided else {}
        for row, task_id in zip(rows[at : at + NAMED_AT_ONCE], some, strict=True):
            batch, reason = named.get(task_id, (None, NOT_IN_LOG))
            if batch is not None:
                row.handler = batch.handler
                row.queue = batch.queue
                info = node.handlers.get(batch.handler)
                row.has_check = row.held and info is not None and info.on_doubt == "check"
                if info is not None and info.on_doubt == "check":
                    row.lacks_worker = node.lacks_worker(batch.queue, batch.handler)
            row.reason = row.reason or reason
            row.due_in_ms = max(0, dues_ms.get(task_id, 0) - wall_ms())


def _dues_ms(ids: Sequence[TaskId], log: TaskLog) -> dict[TaskId, int]:
    """Returns the earliest due time that the log's store of waiting tasks has for each task that is there."""
    return {
        each: min((due_ms_of(None, row) for row in log.delays.find(each)), default=0)
        for each in log.delays.having_rows(ids)
    }


def suspects_page(node: NodeApi, limit: int, after: str) -> tuple[list[SuspectRow], str | None]:
    rows: list[SuspectRow] = []
    for run in node.ledger.suspects(read_id(after, "after") if after else None, limit + 1):
        one = run.suspect
        since_ms_ago = max(0, node.ledger.time_at(wall_ms()) - one.since_ms)
        for task_id in run.ids:
            row = SuspectRow(
                id=id_text(task_id), fence=one.fence, node=one.node, incarnation=one.incarnation,
                attempt=one.attempt, why=one.why, since_ms_ago=since_ms_ago,
                testified_started=len(one.testified), held=bool(one.held_by), held_by=one.held_by or None,
                reason=one.held_reason or None,
            )  # fmt: skip
            rows.append(row)
    return rows[:limit], rows[limit - 1].id if len(rows) > limit else None


def messages_of(
    log: TaskLog, ids: Sequence[TaskId], *, with_bodies: bool = False
) -> dict[TaskId, tuple[TaskBatch | None, str | None]]:
    """Returns the message of each task in doubt, and the reason if it was parked. Runs in the log's thread."""

    def kept(batch: TaskBatch | None) -> TaskBatch | None:
        return batch if with_bodies or batch is None else batch.without_bodies()

    found: dict[TaskId, tuple[TaskBatch | None, str | None]] = {
        task.id: (kept(next(parked_messages([task]), None)), task.reason)
        for task in parked_among(log, ids)
        if task.kind == "suspect"
    }
    for task_id in ids:
        if task_id not in found and (entries := entries_of(log, task_id)):
            found[task_id] = kept(entries[-1].batch), None
    return found
