"""GET /v1/tasks: finds tasks. The wanted state decides where this node looks for them.

    waiting, delayed, running,
    blocked                     in the store of delayed tasks, by due time, and in the log after the committed
                                positions; the ledger tells the state of each task
    suspect                     in the ledger
    dead                        among the parked tasks; the ledger tells which are still dead
    cancelled                   in this node's record of the ledger's decisions
    executed, or no state       in the work histories of all nodes, or in PostgreSQL, newest first
    any, with a cause           in the same, because only the histories know causes

A page ends after a number of tasks looked at, not only after a number of tasks found. So a page may be short
or empty and still have a ``next``. There are no more tasks only if ``next`` is null.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Iterable, Iterator
from itertools import islice
from operator import itemgetter
from typing import TYPE_CHECKING, Annotated, Literal

import msgspec
from aiohttp import web
from msgspec import Meta

from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.errors import InvalidTask
from oncekeeper.log.delay_port import WHEN_RESUMED_MS, has_no_time
from oncekeeper.log.port import PAGE_BYTES, Fetched, ParkedTask, TaskLog, bytes_of
from oncekeeper.message.envelope import TaskBatch, decode_task
from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import ApiError, NodeApi, ask_all
from oncekeeper.node.history.model import (
    GAVE_UP,
    Attempt,
    Cursor,
    Ending,
    HistoryAway,
    NoCursor,
    Page,
    SearchTooLong,
    TaskFilter,
)
from oncekeeper.node.http.requests import After, EpochMs, LocalQuery, Text, when
from oncekeeper.node.http.suspects import suspects_page
from oncekeeper.node.http.tasks import State
from oncekeeper.node.operations.before import blocked_by, forgotten_letters
from oncekeeper.node.operations.delayed_tasks import (
    CURSOR,
    PAUSED,
    DelayedCursor,
    delayed_page,
    parse_cursor,
    those_stored,
)
from oncekeeper.node.operations.lookup import (
    BROUGHT_BACK,
    DATABASE,
    ended_as,
    is_dead_since,
    state_of,
    true_due_ms,
)
from oncekeeper.raft.ledger.commands import Outcome

if TYPE_CHECKING:
    from oncekeeper.node.history.postgres import HistoryDatabase

CANCELLED_MAX = 1000  # decisions to look at
LOOKED_AT_MAX = 20_000  # tasks of the log in one page
LOOKED_AT_BYTES_MAX = 256 << 20  # of their bodies
READ_BYTES_MAX = 4 << 20


class TasksQuery(LocalQuery):
    state: Annotated[
        Literal["", State, "blocked"],
        Meta(
            description="only tasks that are in this state now; blocked: they wait, and a task before them failed"
        ),
    ] = ""
    queue: Annotated[Text, Meta(description="only this queue")] = ""
    handler: Annotated[Text, Meta(description="only this handler")] = ""
    error: Annotated[Text, Meta(description="only attempts whose error contains this text")] = ""
    cause: Annotated[Text, Meta(description="only attempts that failed for this cause of /v1/errors")] = ""
    since: Annotated[
        EpochMs, Meta(description="ended (not yet run: submitted) at or after this ISO 8601 time")
    ] = msgspec.field(default_factory=EpochMs)
    until: Annotated[EpochMs, Meta(description="and before this one")] = msgspec.field(
        default_factory=EpochMs
    )
    due_before: Annotated[
        EpochMs, Meta(description="delayed ones that are due up to this ISO 8601 time, in due order")
    ] = msgspec.field(default_factory=EpochMs)
    limit: Annotated[int, Meta(ge=1, le=1000)] = 50
    after: After = ""
    uncopied: Annotated[
        bool, Meta(description="with `local`: only what is not in PostgreSQL yet; nodes ask each other so")
    ] = False

    def fits(self, queue: str, handler: str) -> bool:
        return (not self.queue or queue == self.queue) and (not self.handler or handler == self.handler)

    def fits_time(self, at_ms: int) -> bool:
        return at_ms >= self.since and (not self.until or at_ms < self.until)


class TaskRow(msgspec.Struct):
    """One task. Fields that its source does not know are null."""

    id: str
    state: str
    queue: str | None = None
    handler: str | None = None
    attempt: int | None = None
    node: str | None = None
    due: str | None = None
    submitted: str | None = None
    started: str | None = None
    ended: str | None = None
    error: str | None = None


class TasksAnswer(msgspec.Struct):
    tasks: list[TaskRow]
    next: str | None
    unreachable: list[str]


Found = tuple[list[TaskRow], str | None]
"""The rows of a page, and where the next page begins (None: there is none)."""


async def get_tasks(node: NodeApi, request: web.Request, query: TasksQuery) -> TasksAnswer | Page:
    """Find tasks

    Newest first for executed ones and without a state. A page may be short or empty and have a `next`.
    """
    if query.local:
        return await asyncio.to_thread(_search, node, query, query.after)
    silent: dict[str, str] = {}
    if query.cause and query.state == "dead":
        # Not from PostgreSQL, so that these tasks can be retried while it is away.
        rows, following, silent = await _of_files(node, request, query, query.after)
    elif query.cause:
        rows, following, silent = await _of_history(node, request, query)
    elif query.state in ("waiting", "delayed", "running", "blocked"):
        rows, following = await _of_store_and_log(node, query)
    elif query.state == "suspect":
        rows, following = _of_suspects(node, query)
    elif query.state == "dead":
        rows, following = await _of_aside(node, query)
    elif query.state == "cancelled":
        rows, following = await _of_cancelled(node, query)
    else:
        rows, following, silent = await _of_history(node, request, query)
    return TasksAnswer(rows, following, sorted(silent))


# --- from the log -------------------------------------------------------------------------------------------


async def _of_store_and_log(node: NodeApi, wanted: TasksQuery) -> Found:
    """Returns first the tasks in the store of delayed tasks: those with a due time in due order, then those
    of paused queues. After them come the tasks in the log after the committed positions."""
    if wanted.after and not wanted.after.startswith(CURSOR):
        return await _of_log_alone(node, wanted)
    rows, following = await _of_store(node, wanted)
    if following is not None:
        return rows, following
    comes_to_paused = wanted.state in ("waiting", "blocked") and not has_no_time(
        parse_cursor(wanted.after).after.due_ms
    )
    after = str(PAUSED) if comes_to_paused else "0.0"
    if len(rows) == wanted.limit:
        return rows, after
    rest = msgspec.structs.replace(wanted, after=after, limit=wanted.limit - len(rows))
    more, following = await _of_store_and_log(node, rest)
    return rows + more, following


async def _of_log_alone(node: NodeApi, wanted: TasksQuery) -> Found:
    """Leaves out tasks that are in the store too, because the committed position has not passed them yet."""
    rows, following = await _of_log(node, wanted)
    doubtful = [row.id for row in rows if row.due or wanted.state in ("delayed", "blocked")]
    known = await node.with_log(lambda log: those_stored(log, doubtful)) if doubtful else set()
    return [row for row in rows if row.id not in known], following


async def _of_store(node: NodeApi, wanted: TasksQuery) -> Found:
    begin = parse_cursor(wanted.after)
    now_ms = wall_ms()
    until_ms = (wanted.due_before or WHEN_RESUMED_MS) if wanted.state == "delayed" else now_ms
    if has_no_time(begin.after.due_ms):
        until_ms = 2 * WHEN_RESUMED_MS
    rows_max = wanted.limit + 1
    found, following = await node.with_log(lambda log: delayed_page(log, until_ms, begin.after, rows_max))
    rows: list[TaskRow] = []
    cursor = begin
    forgotten = await _forgotten(node, wanted, (item for _, item in found if isinstance(item, Fetched)))
    for row, item in found:
        if isinstance(item, Fetched) and _fits(node, wanted, item.batch, forgotten):
            due_ms = item.batch.due_ms if has_no_time(row.due_ms) else row.due_ms
            batch = msgspec.structs.replace(item.batch, due_ms=due_ms)
            for at, task_id, state in _states(node, batch):
                if (
                    not _is_in(state, wanted.state)
                    or at < cursor.skip
                    or not wanted.fits_time(batch.submitted_ms)
                ):
                    continue
                if len(rows) == wanted.limit:
                    return rows, str(cursor._replace(skip=at))
                rows.append(_waiting_row(node, task_id, state, batch, forgotten))
        cursor = DelayedCursor(row, 0)
    return rows, str(DelayedCursor(following, 0)) if following is not None else None


async def _forgotten(node: NodeApi, wanted: TasksQuery, found: Iterable[Fetched]) -> set[TaskId]:
    """Only the list of blocked tasks pays for this look into the log."""
    return await forgotten_letters(node, (item.batch for item in found if wanted.state == "blocked"))


def _fits(node: NodeApi, wanted: TasksQuery, batch: TaskBatch, forgotten: set[TaskId]) -> bool:
    is_wanted = wanted.fits(batch.queue, batch.handler)
    return is_wanted and (wanted.state != "blocked" or bool(blocked_by(node.ledger, batch, forgotten)))


def _is_in(state: str, wanted: str) -> bool:
    return state == ("waiting" if wanted == "blocked" else wanted)


def _waiting_row(
    node: NodeApi, task_id: TaskId, state: str, batch: TaskBatch, forgotten: set[TaskId]
) -> TaskRow:
    due_ms = true_due_ms(node.ledger, task_id, batch.due_ms) if batch.due_ms else 0
    due, submitted = when(due_ms), when(batch.submitted_ms)
    error = blocked_by(node.ledger, batch, forgotten) if state == "waiting" else ""
    return TaskRow(
        id=id_text(task_id), state=state, queue=batch.queue, handler=batch.handler, due=due,
        submitted=submitted, error=error or None,
    )  # fmt: skip


async def _of_log(node: NodeApi, wanted: TasksQuery) -> Found:
    start = _cursor(wanted.after)
    found, end = await node.with_log(lambda log: _read_on(log, start))
    rows: list[TaskRow] = []
    forgotten = await _forgotten(node, wanted, found)
    for fetched in found:
        batch = fetched.batch
        if not _fits(node, wanted, batch, forgotten) or not wanted.fits_time(batch.submitted_ms):
            continue
        if wanted.due_before and not 0 < batch.due_ms <= wanted.due_before:
            continue
        for at, task_id, state in _states(node, batch):
            if _is_in(state, wanted.state):
                if len(rows) == wanted.limit:
                    return rows, f"{fetched.partition}.{fetched.base + at}"
                rows.append(_waiting_row(node, task_id, state, batch, forgotten))
    return rows, end


def _cursor(after: str) -> Cursor:
    return Cursor.parse(after) if after else Cursor(0, 0)


def _read_on(log: TaskLog, start: Cursor) -> tuple[list[Fetched], str | None]:
    """Reads tasks after the committed positions, from ``start`` on, which is a partition and an offset. Returns
    them, and where the next page begins.

    Runs in the log's thread.
    """
    found: list[Fetched] = []
    looked = size = 0
    committed = log.committed()
    for partition, end in sorted(log.ends().items()):
        offset = max(committed.get(partition, 0), start.place if partition == start.row else 0)
        if partition < start.row:
            continue
        while offset < end:
            if looked >= LOOKED_AT_MAX or size >= LOOKED_AT_BYTES_MAX:
                return found, f"{partition}.{offset}"
            items = log.read(partition, offset, LOOKED_AT_MAX - looked, READ_BYTES_MAX)
            if not items:
                break
            for item in items:
                if isinstance(item, Fetched):
                    found.append(msgspec.structs.replace(item, batch=item.batch.without_bodies()))
                size += bytes_of(item)
                looked += item.end - item.base
                offset = item.end
    return found, None


_WORDS = {
    Outcome.NEW: "waiting",
    Outcome.UNALLOCATED: "waiting",  # the ledger here may be behind the log
    Outcome.EARLY: "delayed",
    Outcome.HELD: "running",
}


def _states(node: NodeApi, batch: TaskBatch) -> Iterator[tuple[int, TaskId, str]]:
    """The index, id and state of each task. Neighbours mostly have one state, so the ledger is asked for
    spans."""
    not_due = batch.due_ms > wall_ms()
    ids = iter(batch.ids)
    at = 0
    for span in node.ledger.classify(batch.ids):
        state = _WORDS.get(span.outcome, "")
        if state == "waiting" and not_due:
            state = "delayed"
        for _ in range(span.count):
            yield at, next(ids), state
            at += 1


# --- from the ledger, and from the parked tasks ------------------------------------------------------------


def _of_suspects(node: NodeApi, wanted: TasksQuery) -> Found:
    found, following = suspects_page(node, wanted.limit, wanted.after)
    rows = []
    for one in found:
        reason = one.reason or f"the claim of node {one.node} was lost: {one.why}"
        rows.append(TaskRow(one.id, "suspect", attempt=one.attempt, node=one.node, error=reason))
    return rows, following


async def _of_aside(node: NodeApi, wanted: TasksQuery) -> Found:
    after = _cursor(wanted.after).row
    page = await node.with_log(lambda log: log.parked("dead", after, wanted.limit))
    rows = []
    for _, task in page:
        standing = node.ledger.describe(task.id)
        queue, handler = _names(task)
        if (
            _is_dead(standing.state, task)
            and wanted.fits(queue, handler)
            and wanted.fits_time(task.at_ms)
            and wanted.error.casefold() in task.reason.casefold()
        ):
            row = TaskRow(id_text(task.id), "dead", queue or None, handler or None)
            row.attempt = standing.attempt if standing.state == "dead" else None
            row.ended, row.error = when(task.at_ms), task.reason
            rows.append(row)
    # Half, because the log counts the bytes of encrypted tasks, which are longer.
    is_full = len(page) == wanted.limit or sum(len(task.message) for _, task in page) >= PAGE_BYTES // 2
    return rows, f"{page[-1][0]}.0" if is_full else None


def _is_dead(state: str, task: ParkedTask) -> bool:
    """Whether a parked task is a dead letter. A revived task is not; it is parked until the leader has
    appended it again. A task that the ledger does not know is one: the ledger forgets dead tasks."""
    return state == "dead" or (state in ("new", "unallocated") and task.reason != BROUGHT_BACK)


def _names(task: ParkedTask) -> tuple[str, str]:
    try:
        batch = decode_task(task.message)
    except InvalidTask:
        return "", ""  # the task was parked because it cannot be decoded
    return batch.queue, batch.handler


async def _of_cancelled(node: NodeApi, wanted: TasksQuery) -> Found:
    """The newest cancelled tasks. There are no further pages."""
    events = await asyncio.to_thread(node.records.cancelled, CANCELLED_MAX)
    rows: dict[str, TaskRow] = {}
    for event in events:
        if not wanted.fits_time(event.at_ms):
            continue
        for task_id in event.ids:
            if len(rows) == wanted.limit:
                return list(rows.values()), None
            if node.ledger.describe(task_id).state == "cancelled":
                row = TaskRow(id_text(task_id), "cancelled", ended=when(event.at_ms))
                rows.setdefault(row.id, row)
    return list(rows.values()), None


# --- from every node's history -----------------------------------------------------------------------------


def _filter(wanted: TasksQuery) -> TaskFilter:
    endings: tuple[Ending, ...] = ()
    if wanted.cause:
        endings = GAVE_UP if wanted.state == "dead" else ()
    elif wanted.state == "executed":
        endings = Ending.DONE, Ending.LAPSED
    return TaskFilter(
        endings, wanted.queue, wanted.handler, wanted.since, wanted.until, wanted.error, wanted.cause
    )


def _search(node: NodeApi, wanted: TasksQuery, after: str) -> Page:
    """Blocks on the disk: call it in a thread."""
    above = (node.records.copied or 0) if wanted.uncopied else 0
    return node.records.search(_filter(wanted), wanted.limit, after or None, above=above)


async def _of_history(
    node: NodeApi, request: web.Request, wanted: TasksQuery
) -> tuple[list[TaskRow], str | None, dict[str, str]]:
    """If the history goes to PostgreSQL: returns first what is not there yet, and then what is there.

    Without PostgreSQL, or while it is away, the nodes' files answer.
    """
    source, _, after = wanted.after.rpartition("~")
    if node.history is None or (wanted.after and not source):
        return await _of_files(node, request, wanted, wanted.after)
    rows: list[TaskRow] = []
    silent: dict[str, str] = {}
    if source != "all":
        rows, following, silent = await _of_files(node, request, wanted, after, uncopied=True)
        if following is not None:
            return rows, f"new~{following}", silent
        after = ""
        if len(rows) == wanted.limit:
            return rows, "all~", silent
    try:
        old, following = await _of_database(node, node.history, wanted, after, wanted.limit - len(rows))
    except HistoryAway as error:
        if wanted.after:
            raise ApiError(503, f"{error}; the first page comes from the nodes' files") from None
        rows, following, silent = await _of_files(node, request, wanted, "")
        return rows, following, silent | {DATABASE: str(error)}
    known = {row.id for row in rows}  # these may have been copied meanwhile
    return rows + [row for row in old if row.id not in known], following, silent


async def _of_database(
    node: NodeApi, database: HistoryDatabase, wanted: TasksQuery, after: str, limit: int
) -> Found:
    try:
        page = await database.ask(database.search, _filter(wanted), limit, after or None)
    except SearchTooLong as error:
        raise ApiError(503, str(error)) from None
    rows = _rows(node, wanted, page.attempts)
    return rows, None if page.next is None else f"all~{page.next}"


async def _of_files(
    node: NodeApi, request: web.Request, wanted: TasksQuery, after: str, *, uncopied: bool = False
) -> tuple[list[TaskRow], str | None, dict[str, str]]:
    """Merges a page of every node by time. ``next`` has a cursor for each node, so that no task is left
    out."""
    cursors = _cursors(after)
    me = node.identity.node
    wanted = msgspec.structs.replace(wanted, uncopied=uncopied)
    pages = {me: await asyncio.to_thread(_search, node, wanted, cursors.get(me, ""))}
    answers, silent = await _ask_pages(node, request, cursors, uncopied)
    pages |= answers
    # The merge takes a prefix of each node's page, so one cursor for each node is enough.
    newest_first = heapq.merge(*(_entries(name, page) for name, page in pages.items()), key=itemgetter(0))
    merged = list(islice(newest_first, wanted.limit))
    for _, name, at in merged:
        cursors[name] = pages[name].places[at]
    more = len(merged) < sum(len(page.attempts) for page in pages.values()) or any(
        page.next for page in pages.values()
    )
    following = ",".join(f"{name}:{place}" for name, place in sorted(cursors.items())) if more else None
    return _rows(node, wanted, [pages[name].attempts[at] for _, name, at in merged]), following, silent


def _rows(node: NodeApi, wanted: TasksQuery, attempts: Iterable[Attempt]) -> list[TaskRow]:
    """A row for each task, of its newest attempt."""
    rows: dict[str, TaskRow] = {}
    for attempt in attempts:
        row = _attempt_row(node, attempt)
        if wanted.state and row.state != wanted.state:
            continue
        # A task that was retried may have failed again, for another cause.
        if wanted.state != "dead" or is_dead_since(node.ledger, next(iter(attempt.ids)), attempt.fence):
            rows.setdefault(row.id, row)
    return list(rows.values())


def _entries(name: str, page: Page) -> list[tuple[int, str, int]]:
    return [(-attempt.ended_ms, name, at) for at, attempt in enumerate(page.attempts)]


def _attempt_row(node: NodeApi, attempt: Attempt) -> TaskRow:
    task_id = next(iter(attempt.ids))
    state = state_of(node.ledger, task_id, in_log=False)
    return TaskRow(
        id=id_text(task_id), state=ended_as(attempt) if state == "unknown" else state, queue=attempt.queue,
        handler=attempt.handler, attempt=attempt.attempt, node=attempt.node, started=when(attempt.started_ms),
        ended=when(attempt.ended_ms), error=attempt.error or None,
    )  # fmt: skip


def _cursors(after: str) -> dict[str, str]:
    cursors: dict[str, str] = {}
    for part in after.split(",") if after else ():
        name, colon, place = part.partition(":")
        if not colon:
            raise NoCursor(after)
        cursors[name] = place
    return cursors


async def _ask_pages(
    node: NodeApi, request: web.Request, cursors: dict[str, str], uncopied: bool
) -> tuple[dict[str, Page], dict[str, str]]:
    ours = ("after", "local", "uncopied")
    query = {name: value for name, value in request.query.items() if name not in ours}
    if uncopied:
        query["uncopied"] = "1"
    return await ask_all(
        node,
        lambda name: str(request.rel_url.with_query({**query, "local": "1", "after": cursors.get(name, "")})),
        Page,
    )
