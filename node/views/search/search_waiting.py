"""Searches the tasks that have not ended: in the store of delayed tasks, and in the log after the committed
positions. The ledger tells the state of each task."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial

import msgspec

from oncekeeper.dedup.ids import Ids, TaskId, id_text, parse_id
from oncekeeper.dedup.runmap import RunMap
from oncekeeper.log.delay_port import (
    WHEN_ADMITTED_MS,
    WHEN_RESUMED_MS,
    Delayed,
    LogPosition,
    has_no_time,
    waits_for_value,
    when_admitted,
)
from oncekeeper.log.port import Fetched, KeyedLog, TaskLog, bytes_of
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import NodeApi
from oncekeeper.node.history.model import Cursor
from oncekeeper.node.views.counts.census import due_ms_of, open_states
from oncekeeper.node.views.search.wanted_tasks import Found, TaskRow, WantedTasks
from oncekeeper.node.views.task.attempts import last_failure
from oncekeeper.node.views.task.before import FromLog, ask_log, blocked_by
from oncekeeper.node.views.task.delayed_tasks import (
    CURSOR,
    IN_LINES,
    PAUSED,
    DelayedCursor,
    delayed_page,
    page_of_places,
    parse_cursor,
    stored_due_ms,
)
from oncekeeper.node.views.task.inquiry import Inquiry
from oncekeeper.node.views.task.lookup import true_due_ms
from oncekeeper.node.views.task.texts import when
from oncekeeper.raft.ledger.ledger import Ledger

LOOKED_AT_MAX = 20_000  # tasks of the log in one page
LOOKED_AT_BYTES_MAX = 256 << 20  # of their bodies
READ_BYTES_MAX = 4 << 20
ROWS_LOOKED_AT = 1000
"""Rows of the store in one page, if few of them may be wanted."""

_Stored = dict[int, RunMap[bool]]
"""For each partition, the offsets of the tasks that the store has."""


async def of_store_and_log(inquiry: Inquiry, wanted: WantedTasks) -> Found:
    """Returns first the tasks in the store of delayed tasks: those with a due time in due order, then those
    without one. After them come the tasks in the log after the committed positions."""
    node = inquiry.node
    if not _may_exist(node.ledger, wanted):
        return [], None
    found, following = await _page(node, wanted)
    rows = list({row.id: row for row in found}.values())
    tried = {parse_id(row.id): row for row in rows if _was_tried(node, parse_id(row.id))}
    for task_id, attempts in (await inquiry.attempts(list(tried))).items():
        if failure := last_failure(attempts):
            row = tried[task_id]
            row.error, row.attempt = row.error or failure.error, row.attempt or failure.attempt
    return rows, following


def _may_exist(ledger: Ledger, wanted: WantedTasks) -> bool:
    """False saves reading all open tasks."""
    if wanted.shown_as == "paused":
        return any(wanted.queue in ("", queue) for queue in ledger.paused_queues())
    if wanted.shown_as == "retrying":
        return ledger.counts().retrying > 0
    return wanted.state != "running" or ledger.counts().claimed > 0


def shown_state(ledger: Ledger, row: TaskRow) -> str:
    if row.state == "delayed" and ledger.describe(parse_id(row.id)).why == "retry":
        return "retrying"
    return "paused" if row.state == "waiting" and ledger.paused(row.queue or "") else row.state


def _was_tried(node: NodeApi, task_id: TaskId) -> bool:
    return node.ledger.describe(task_id).attempt > 1


async def _page(node: NodeApi, wanted: WantedTasks) -> Found:
    if wanted.after and not wanted.after.startswith(CURSOR):
        return await _of_log(node, wanted)
    rows, following = await _of_store(node, wanted)
    if following is not None:
        return rows, following
    # A row without a due time stays as it is while its task runs, or waits for a retry that comes soon.
    may_be_untimed = wanted.state != "delayed" or node.ledger.counts().retrying
    is_last = has_no_time(parse_cursor(wanted.after).after.due_ms) or not may_be_untimed
    after = "0.0" if is_last else str(PAUSED)
    if wanted.state == "running" and is_last and not waits_for_value(parse_cursor(wanted.after).after.due_ms):
        after = str(IN_LINES)
    if len(rows) == wanted.limit:
        return rows, after
    rest = msgspec.structs.replace(wanted, after=after, limit=wanted.limit - len(rows))
    more, following = await _page(node, rest)
    return rows + more, following


async def _of_store(node: NodeApi, wanted: WantedTasks) -> Found:
    begin = parse_cursor(wanted.after)
    until_ms = (wanted.due_before or WHEN_RESUMED_MS - 1) if wanted.state == "delayed" else wall_ms()
    takes_most = not (wanted.queue or wanted.handler or wanted.since or wanted.until or wanted.shown_as)
    if has_no_time(begin.after.due_ms):
        until_ms, takes_most = 2 * WHEN_RESUMED_MS, takes_most and wanted.state == "waiting"
    rows_max = wanted.limit + 1 if takes_most else ROWS_LOOKED_AT
    # There may be millions of tasks in the lines of values. None is blocked, and those that run have a place.
    if wanted.state in ("blocked", "running"):
        until_ms = min(until_ms, WHEN_ADMITTED_MS - 1)
    if wanted.state == "running" and waits_for_value(begin.after.due_ms):
        running = (each for each in node.ledger.values.places.values() if each.is_running)
        places = [Delayed(when_admitted(each.key), each.partition, each.offset) for each in running]
        found, following = await node.with_log(lambda log: page_of_places(log, places, begin.after, rows_max))
    else:
        found, following = await node.with_log(lambda log: delayed_page(log, until_ms, begin.after, rows_max))
    rows: list[tuple[Delayed, TaskRow]] = []
    cursor = begin
    from_log = await _from_log(node, wanted, (item for _, item in found if isinstance(item, Fetched)))
    for row, item in found:
        for at, task in (
            _matching(node, wanted, item.batch, row, from_log) if isinstance(item, Fetched) else ()
        ):
            if at < cursor.skip:
                continue
            if len(rows) == wanted.limit:
                return await _first_copies(node, rows), str(cursor._replace(skip=at))
            rows.append((row, task))
        cursor = DelayedCursor(row, 0)
    return await _first_copies(node, rows), str(
        DelayedCursor(following, 0)
    ) if following is not None else None


async def _first_copies(node: NodeApi, found: list[tuple[Delayed, TaskRow]]) -> list[TaskRow]:
    """A task that was cancelled and retried may have two rows in the store. Only the first one lists it."""
    ids = {task.id: parse_id(task.id) for _, task in found}
    doubtful = {text: each for text, each in ids.items() if node.ledger.describe(each).state != "new"}

    def firsts(log: TaskLog) -> dict[str, Delayed | None]:
        return {text: min(log.delays.find(each), default=None) for text, each in doubtful.items()}

    first = await node.with_log(firsts) if doubtful else {}
    return [task for row, task in found if not _is_before(first.get(task.id), row)]


def _is_before(other: Delayed | None, row: Delayed) -> bool:
    """``other`` may be a part of the same row."""
    if other is None or (
        other.partition == row.partition and other.offset < row.end and row.offset < other.end
    ):
        return False
    return other < row


async def _from_log(node: NodeApi, wanted: WantedTasks, found: Iterable[Fetched]) -> FromLog:
    """Returns ``ask_log``, but only in a search for blocked tasks, because it must read the log."""
    return await ask_log(node, (item.batch for item in found if wanted.state == "blocked"))


def _matching(
    node: NodeApi, wanted: WantedTasks, batch: TaskBatch, row: Delayed | None, from_log: FromLog
) -> Iterator[tuple[int, TaskRow]]:
    """Yields the wanted tasks of a batch, each with its position. ``row``: where the store has them, if it does."""
    if not (wanted.fits(batch.queue, batch.handler) and wanted.fits_time(batch.submitted_ms)):
        return
    if wanted.shown_as == "paused" and not node.ledger.paused(batch.queue):
        return
    blocked = blocked_by(node.ledger, batch, from_log) if wanted.state in ("waiting", "blocked") else ""
    if wanted.state == "blocked" and not (blocked and wanted.fits_error(blocked)):
        return
    stored_ms, end = due_ms_of(batch, row), 0
    for count, state in open_states(node.ledger, batch.ids, stored_ms > wall_ms()):
        end += count
        if state != ("waiting" if wanted.state == "blocked" else wanted.state):
            continue
        for at, task_id in enumerate(batch.ids.part(end - count, count), end - count):
            if wanted.shown_as == "retrying" and node.ledger.describe(task_id).why != "retry":
                continue
            due_ms = true_due_ms(node.ledger, task_id, stored_ms)
            if wanted.due_before and due_ms > wanted.due_before:
                continue
            task = TaskRow(id_text(task_id), state, batch.queue, batch.handler, due=when(due_ms))
            task.submitted, task.error = when(batch.submitted_ms), blocked or None
            if state == "waiting" and blocked:
                task.state_name = "blocked"
            elif state == "running":
                standing = node.ledger.describe(task_id)
                task.attempt, task.node = standing.attempt, standing.node
            yield at, task


async def _of_log(node: NodeApi, wanted: WantedTasks) -> Found:
    """Leaves out tasks that are in the store too, because the committed position has not passed them yet."""
    start = wanted.cursor()
    found, stored, following = await node.with_log(lambda log: _read_on(log, start))
    from_log = await _from_log(node, wanted, found)
    matching = (
        (Cursor(fetched.partition, fetched.base + at), task)
        for fetched in found
        for at, task in _matching(node, wanted, fetched.batch, None, from_log)
        if not stored[fetched.partition].get(fetched.base + at)
    )
    rows: dict[Cursor, TaskRow] = {}
    for place, task in matching:
        if len(rows) == wanted.limit:
            following = f"{place.row}.{place.place}"
            break
        rows[place] = task
    # A retry appends a task again, and Kafka stores a delayed task again if it is submitted again.
    doubtful = {
        place: parse_id(task.id)
        for place, task in rows.items()
        if task.due or task.id.startswith("k") or node.ledger.describe(parse_id(task.id)).state != "new"
    }
    copies = await node.with_log(partial(_copies, doubtful)) if doubtful else set()
    return [task for place, task in rows.items() if place not in copies], following


def _copies(tasks: dict[Cursor, TaskId], log: TaskLog) -> set[Cursor]:
    """Returns the places of those tasks that are listed at another place. Runs in the log's thread."""
    if not isinstance(log, KeyedLog):
        return {place for place, task_id in tasks.items() if stored_due_ms(log, task_id)}
    copies, committed = set(), log.committed()
    for place, task_id in tasks.items():
        places = [Cursor(each.partition, each.offset) for each in log.find(task_id)]
        is_listed_before = any(committed.get(each.row, 0) <= each.place for each in places if each < place)
        if is_listed_before or (len(places) > 1 and stored_due_ms(log, task_id)):
            copies.add(place)
    return copies


def _read_on(log: TaskLog, start: Cursor) -> tuple[list[Fetched], _Stored, str | None]:
    """Reads tasks after the committed positions, from ``start`` on, which is a partition and an offset. Returns
    them, which of them are in the store, and where the next page begins.

    Runs in the log's thread.
    """
    found: list[Fetched] = []
    stored: _Stored = {}
    looked = size = 0
    committed, delays = log.committed(), log.delays
    having_rows = delays.counts()
    for partition, end in sorted(log.ends().items()):
        offset = max(committed.get(partition, 0), start.place if partition == start.row else 0)
        if partition < start.row:
            continue
        stored[partition] = RunMap()
        while offset < end:
            if looked >= LOOKED_AT_MAX or size >= LOOKED_AT_BYTES_MAX:
                return found, stored, f"{partition}.{offset}"
            items = log.read(partition, offset, LOOKED_AT_MAX - looked, READ_BYTES_MAX)
            if not items:
                break
            if partition in having_rows:
                for row in delays.standing(LogPosition(partition, offset, items[-1].end - offset)):
                    stored[partition].set(Ids(((row.offset, row.count),)), True)
            for item in items:
                if isinstance(item, Fetched):
                    found.append(msgspec.structs.replace(item, batch=item.batch.without_bodies()))
                size += bytes_of(item)
                looked += item.end - item.base
                offset = item.end
    return found, stored, None
