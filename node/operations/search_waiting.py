"""Searches the tasks that have not ended: in the store of delayed tasks, and in the log after the committed
positions. The ledger tells the state of each task."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import msgspec

from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.log.delay_port import WHEN_RESUMED_MS, has_no_time
from oncekeeper.log.port import Fetched, TaskLog, bytes_of
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import NodeApi
from oncekeeper.node.history.model import (
    Cursor,
)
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
    true_due_ms,
)
from oncekeeper.node.operations.texts import when
from oncekeeper.node.operations.wanted_tasks import Found, TaskRow, WantedTasks
from oncekeeper.raft.ledger.commands import Outcome

LOOKED_AT_MAX = 20_000  # tasks of the log in one page
LOOKED_AT_BYTES_MAX = 256 << 20  # of their bodies
READ_BYTES_MAX = 4 << 20


async def of_store_and_log(node: NodeApi, wanted: WantedTasks) -> Found:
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
    more, following = await of_store_and_log(node, rest)
    return rows + more, following


async def _of_log_alone(node: NodeApi, wanted: WantedTasks) -> Found:
    """Leaves out tasks that are in the store too, because the committed position has not passed them yet."""
    rows, following = await _of_log(node, wanted)
    doubtful = [row.id for row in rows if row.due or wanted.state in ("delayed", "blocked")]
    known = await node.with_log(lambda log: those_stored(log, doubtful)) if doubtful else set()
    return [row for row in rows if row.id not in known], following


async def _of_store(node: NodeApi, wanted: WantedTasks) -> Found:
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


async def _forgotten(node: NodeApi, wanted: WantedTasks, found: Iterable[Fetched]) -> set[TaskId]:
    """Returns ``forgotten_letters``, but only in a search for blocked tasks, because it must read the log."""
    return await forgotten_letters(node, (item.batch for item in found if wanted.state == "blocked"))


def _fits(node: NodeApi, wanted: WantedTasks, batch: TaskBatch, forgotten: set[TaskId]) -> bool:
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


async def _of_log(node: NodeApi, wanted: WantedTasks) -> Found:
    start = wanted.cursor()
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
