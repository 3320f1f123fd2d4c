"""Searches the tasks that have not ended: in the store of delayed tasks, and in the log after the committed
positions."""

from __future__ import annotations

import heapq
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import islice
from typing import NamedTuple

from oncekeeper.dedup.ids import TaskId, parse_id
from oncekeeper.log.delay_port import (
    WHEN_ADMITTED_MS,
    WHEN_RESUMED_MS,
    LogPosition,
    WaitRow,
    WaitsFor,
    fetch_heads,
    when_admitted,
)
from oncekeeper.log.locating import spare_copies
from oncekeeper.log.pages import EVER_MS, Entry, PartitionCursor, StoreCursor, decoded
from oncekeeper.log.port import Fetched, TaskLog, bytes_of
from oncekeeper.message.envelope import ENQUEUED
from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import NodeApi
from oncekeeper.node.history.model import Cursor
from oncekeeper.node.views.search.delayed_cursor import CURSOR, IN_LINES, PAUSED, DelayedCursor, parse_cursor
from oncekeeper.node.views.search.wanted_tasks import Found, TaskRow, WantedTasks, task_row
from oncekeeper.node.views.task.attempts import last_failure
from oncekeeper.node.views.task.dependencies import Dependencies
from oncekeeper.node.views.task.inquiry import Inquiry
from oncekeeper.node.views.task.state import (
    Circumstances,
    Reason,
    ShownState,
    TaskStatus,
    debounced_until,
    due_ms_of,
    statuses,
)
from oncekeeper.node.views.task.texts import when
from oncekeeper.raft.ledger.ledger import Ledger

LOOKED_AT_MAX = 20_000  # tasks of the log in one page
LOOKED_AT_BYTES_MAX = 256 << 20  # of their bodies
READ_BYTES_MAX = 4 << 20
ROWS_LOOKED_AT = 1000
"""Rows of the store in one page, if few of them may be wanted."""


class _Match(NamedTuple):
    id: TaskId
    entry: Entry
    at: int  # its position in the entry
    status: TaskStatus

    @property
    def position(self) -> tuple[int, int]:
        return self.entry.item.partition, self.entry.item.base + self.at


async def of_store_and_log(inquiry: Inquiry, wanted: WantedTasks) -> Found:
    """Returns first the tasks in the store of delayed tasks: those with a due time in due order, then those
    without one. After them come the tasks in the log after the committed positions."""
    node = inquiry.node
    if not _may_exist(node.ledger, wanted):
        return [], None
    lister = _Lister(node, wanted)
    found, following = await lister.page(wanted.after, wanted.limit)
    if not wanted.after and following is None:
        # This page claims to be the whole list. But a task that has moved from the log to the store between our
        # two reads was in neither, so read the store once more.
        stored, _ = await lister.page("", wanted.limit, reads_log=False)
        found = stored + found
        if len({row.id for row in found}) > wanted.limit:  # the list has outgrown one page
            found, following = await lister.page("", wanted.limit)
    rows = list({row.id: row for row in found}.values())
    tried = {parse_id(row.id): row for row in rows if node.ledger.describe(parse_id(row.id)).attempt > 1}
    for task_id, attempts in (await inquiry.attempts(list(tried))).items():
        if failure := last_failure(attempts):
            row = tried[task_id]
            row.error = row.error or failure.error
            row.attempt = row.attempt or failure.attempt
    return rows, following


def _may_exist(ledger: Ledger, wanted: WantedTasks) -> bool:
    """False saves reading all open tasks."""
    if wanted.shown_as == "paused":
        return any(wanted.queue in ("", queue) for queue in ledger.paused_queues())
    if wanted.shown_as == "retrying":
        return ledger.counts().retrying > 0
    return wanted.state != "running" or ledger.counts().claimed > 0


class _Lister:
    def __init__(self, node: NodeApi, wanted: WantedTasks) -> None:
        self._node = node
        self._wanted = wanted
        self._dependencies = Dependencies(node)
        self._permits = _only_permits(node.ledger, wanted.state)

    async def page(self, after: str, limit: int, reads_log: bool = True) -> Found:
        if after and not after.startswith(CURSOR):
            return await self._of_log(Cursor.parse(after), limit) if reads_log else ([], None)
        begin = parse_cursor(after)
        rows, following = await self._of_store(begin, limit)
        if following is not None:
            return rows, following
        following = self._next_source(begin.after.reason)
        if len(rows) == limit:
            return rows, following
        more, following = await self.page(following, limit - len(rows), reads_log)
        return rows + more, following

    def _next_source(self, finished: WaitsFor) -> str:
        # A row without a due time stays as it is while its task runs, or waits for a near retry or debounce.
        may_be_untimed = self._wanted.state != ShownState.DELAYED or self._permits != []
        if finished is WaitsFor.TIME and may_be_untimed:
            return str(PAUSED)
        return str(IN_LINES) if self._permits and finished is not WaitsFor.VALUE else "0.0"

    async def _of_store(self, begin: DelayedCursor, limit: int) -> Found:
        entries, last = await self._node.with_log(partial(self._read_store, begin.after, limit))
        matches = await self._matches(entries, limit + 1, begin.skip)
        following = None if last is None else str(DelayedCursor(last, 0))
        if len(matches) > limit:
            first_left = matches.pop()
            before = [begin.after, *(row for _, row in entries if row)][entries.index(first_left.entry)]
            following = str(DelayedCursor(before, first_left.at))
        return await self._rows(matches), following

    def _read_store(self, after: WaitRow, limit: int, log: TaskLog) -> tuple[list[Entry], WaitRow | None]:
        """Returns a page, and the row after which the next one begins."""
        wanted = self._wanted
        takes_most = not (wanted.queue or wanted.handler or wanted.since or wanted.until or wanted.shown_as)
        if after.reason is WaitsFor.TIME:
            until_ms = (
                (wanted.due_before or WHEN_RESUMED_MS - 1)
                if wanted.state == ShownState.DELAYED
                else wall_ms()
            )
        else:
            until_ms = EVER_MS if self._permits is None else WHEN_ADMITTED_MS - 1
            takes_most &= wanted.state == ShownState.WAITING
        rows_max = limit + 1 if takes_most else ROWS_LOOKED_AT
        if after.reason is WaitsFor.VALUE and self._permits is not None:
            return _read_permits(log, self._permits, after, rows_max)
        entries, following = StoreCursor(rows_max, None, after, until_ms).read(log)
        return entries, None if following is None else following.after

    async def _of_log(self, start: Cursor, limit: int) -> Found:
        entries, following = await self._node.with_log(partial(read_partitions, start))
        matches = await self._matches(entries, limit + 1)
        if len(matches) > limit:
            following = "{}.{}".format(*matches.pop().position)
        return await self._rows(matches), following

    async def _matches(self, entries: Sequence[Entry], limit: int, skip: int = 0) -> list[_Match]:
        """Returns the first wanted tasks. ``skip``: how many tasks of the first entry were on the page before."""

        def first() -> list[_Match]:
            found = (each for entry in entries for each in self._matching(entry))
            return list(
                islice((each for each in found if each.at >= skip or each.entry is not entries[0]), limit)
            )

        if self._wanted.state == "blocked":
            await self._dependencies.load(item.batch for item, _ in entries)
        matches = first()
        dependents = {
            id(each.entry): each.entry.item.batch for each in matches if each.entry.item.batch.after
        }
        if self._wanted.state != ShownState.WAITING or not dependents:
            return matches
        await self._dependencies.load_briefly(list(dependents.values()))
        return first()

    def _matching(self, entry: Entry) -> Iterator[_Match]:
        wanted = self._wanted
        batch = entry.item.batch
        at = 0
        if not (wanted.fits(batch.queue, batch.handler) and wanted.fits_time(batch.submitted_ms)):
            return
        if wanted.error and not wanted.fits_error(self._dependencies.failure(batch)):
            return
        dependency = self._dependencies.reason(
            batch if wanted.state in (ShownState.WAITING, "blocked") else None
        )
        known = Circumstances(batch.queue, due_ms_of(batch, entry.row), dependency)
        # These two checks only save time, when a search passes thousands of tasks.
        if wanted.state == "blocked" and not dependency:
            return
        if wanted.state == ShownState.DELAYED and not known.due_ms and self._permits == []:
            return  # there is no retry and no debounce
        for part, status in statuses(self._node.ledger, batch.ids, known, wall_ms()):
            if wanted.fits_status(status):
                yield from (_Match(task_id, entry, index, status) for index, task_id in enumerate(part, at))
            at += len(part)

    async def _rows(self, matches: Sequence[_Match]) -> list[TaskRow]:
        # A retry appends a task again. Kafka also does so if a delayed or keyed task is submitted again.
        # And after a crash, the new owner may enqueue a due task a second time.
        doubtful = {
            each.position: each.id
            for each in matches
            if self._node.ledger.describe(each.id).state != "new"
            or each.entry.item.batch.then == ENQUEUED
            or (each.entry.row is None and (each.status.due_ms or isinstance(each.id, bytes)))
        }
        spare = await self._node.with_log(partial(spare_copies, doubtful)) if doubtful else ()
        return [self._row(each) for each in matches if each.position not in spare]

    def _row(self, match: _Match) -> TaskRow:
        batch = match.entry.item.batch
        status = match.status
        row = task_row(match.id, status)
        row.queue = batch.queue
        row.handler = batch.handler
        row.submitted = when(batch.submitted_ms)
        if Reason.FAILED_DEPENDENCY in status.reason:
            row.error = self._dependencies.failure(batch)
        elif status.state is ShownState.RUNNING:
            standing = self._node.ledger.describe(match.id)
            row.attempt = standing.attempt
            row.node = standing.node
        return row


def _only_permits(ledger: Ledger, state: str) -> list[WaitRow] | None:
    """Millions of tasks may wait in the lines of values. None of them is blocked, and those that run or are
    debounced have a permit. Returns the rows that may be in this state; None if all may."""
    if state == ShownState.WAITING or (state == ShownState.DELAYED and ledger.counts().retrying):
        return None
    now_ms = wall_ms()
    return [
        WaitRow(when_admitted(permit.key), permit.partition, permit.offset)
        for permit in (ledger.values.permits.values() if state != "blocked" else ())
        if (permit.is_running if state == ShownState.RUNNING else debounced_until(permit) > now_ms)
    ]


def _read_permits(
    log: TaskLog, permits: Sequence[WaitRow], after: WaitRow, rows_max: int
) -> tuple[list[Entry], WaitRow | None]:
    last = WaitRow(after.line, after.partition, after.offset)
    some = heapq.nsmallest(rows_max, (permit for permit in permits if permit > last))
    rows = [
        WaitRow(row.due_ms, permit.partition, permit.offset, 1, row.then)
        for permit in some
        for row in log.delays.standing(LogPosition(permit.partition, permit.offset))
        if row.reason is WaitsFor.VALUE
    ]
    return decoded(fetch_heads(log.delays, rows)), some[-1] if len(some) == rows_max else None


def read_partitions(start: Cursor, log: TaskLog) -> tuple[list[Entry], str | None]:
    """Reads from ``start`` on, which is a partition and an offset. Returns the tasks above the committed positions
    that the store does not have, and where the next page begins."""
    found: list[Entry] = []
    tasks = size = 0
    committed = log.committed()
    stored = log.delays.counts()
    for partition, end in sorted(log.ends().items()):
        offset = max(committed.get(partition, 0), start.place if partition == start.row else 0)
        while partition >= start.row and offset < end:
            if tasks >= LOOKED_AT_MAX or size >= LOOKED_AT_BYTES_MAX:
                return found, f"{partition}.{offset}"
            cursor = PartitionCursor(
                partition, offset, LOOKED_AT_MAX - tasks, READ_BYTES_MAX, end, partition in stored
            )
            entries, following = cursor.read(log)
            offset = end if following is None else following.offset
            tasks += offset - cursor.offset
            size += sum(bytes_of(item) for item, _ in entries)
            found += (
                Entry(Fetched(partition, item.base, item.batch.without_bodies()))
                for item, row in entries
                if not row
            )
    return found, None
