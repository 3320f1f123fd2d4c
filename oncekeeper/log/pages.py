"""Reads the unfinished tasks of a log page by page.

They are in three places, and each has a cursor: the store of delayed tasks, the partitions above their committed
positions, and the parked tasks. A cursor never changes. Its ``read`` runs in the log's thread, and returns a page
and the next cursor (None at the end). So a read that has failed can be repeated.

A task may be in several places at once. ``Whereabouts.current`` (locating.py) says which copy counts.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from itertools import accumulate, takewhile
from typing import Any, NamedTuple, Protocol, TypeVar, cast

from oncekeeper.log.delay_port import (
    FetchedRows,
    LogPosition,
    RowsByPlace,
    WaitRow,
    after_in,
    fetch_heads,
    fetch_page,
)
from oncekeeper.log.port import PAGE_BYTES, Fetched, ParkedTask, TaskLog

P = TypeVar("P", covariant=True)

EVER_MS = 1 << 60
"""Later than the due time of every row, also of those that wait for no time."""
FEW_ROWS = 16  # in a page whose rows may each need another batch to be decoded


class Entry(NamedTuple):
    """Tasks that stand together in a partition, and their row if they wait in the store."""

    item: Fetched
    row: WaitRow | None = None


class PageCursor(Protocol[P]):
    def read(self, log: TaskLog) -> tuple[P, PageCursor[P] | None]: ...


class StoreCursor(NamedTuple):
    """The rows of the store after the row ``after``, in the order of their due times."""

    rows_max: int
    partitions: Collection[int] | None = None  # None: all
    after: WaitRow | None = None
    until_ms: int = EVER_MS
    with_bodies: bool = False  # then a page also ends at PAGE_BYTES
    any_order_from_ms: int = EVER_MS
    """Rows from this due time on may come in any order. If the store's rows share batches, they are then read by
    offset. By due time each row may need another batch to be decoded, because a line's due time is a hash.

    Reading by offset lists all rows of the partitions, and ``after`` no longer says how far the cursor has come."""
    place: LogPosition | None = None  # where the next page begins, once the cursor reads by offset

    def read(self, log: TaskLog) -> tuple[list[Entry], StoreCursor | None]:
        store = log.delays
        partitions = store.counts() if self.partitions is None else self.partitions
        if self.place is not None:
            return self._read_by_offset(log, partitions, self.place)
        rows = store.due(partitions, self.until_ms, self.after, self.rows_max) if partitions else []
        if not rows:
            return [], None
        in_order = rows
        if getattr(store, "rows_share_batches", False):
            in_order = [row for row in rows if row.due_ms < self.any_order_from_ms]
        if not in_order:
            return self._read_by_offset(log, partitions, LogPosition(min(partitions), 0))
        found, count = self._fetch(log, in_order)
        is_last = count == len(rows) < self.rows_max
        return decoded(found), None if is_last else self._replace(after=rows[count - 1])

    def _read_by_offset(
        self, log: TaskLog, partitions: Collection[int], place: LogPosition
    ) -> tuple[list[Entry], StoreCursor | None]:
        listed = cast(RowsByPlace, log.delays).rows_from(place.partition, place.offset, self.rows_max)
        after = after_in(place.partition, self.after)
        rows = [row for row in listed if (row.due_ms, row.offset) > after and row.due_ms <= self.until_ms]
        found = dict(self._fetch(log, rows)[0])
        unchanged = [(row, found[row]) for row in takewhile(found.__contains__, rows)]
        if len(unchanged) < len(rows):  # the next row is beyond PAGE_BYTES, or has changed since the listing
            place = LogPosition(place.partition, rows[len(unchanged)].offset)
        elif len(listed) == self.rows_max:
            place = LogPosition(place.partition, listed[-1].end)
        elif later := [each for each in partitions if each > place.partition]:
            place = LogPosition(min(later), 0)
        else:
            return decoded(unchanged), None
        return decoded(unchanged), self._replace(partitions=partitions, place=place)

    def _fetch(self, log: TaskLog, rows: Sequence[WaitRow]) -> tuple[FetchedRows, int]:
        store = log.delays
        return fetch_page(store, rows) if self.with_bodies else (fetch_heads(store, rows), len(rows))


class StoredPartitionCursor(NamedTuple):
    """The rows that the store has of one partition from ``offset`` on, in the order of their offsets.

    It decodes a batch once for all its rows. And it misses no task whose due time changes meanwhile, because a task
    keeps its offset."""

    partition: int
    tasks_max: int  # a page ends with the row that reaches this, or PAGE_BYTES
    offset: int = 0

    def read(self, log: TaskLog) -> tuple[list[Entry], PageCursor[list[Entry]] | None]:
        if not hasattr(log.delays, "rows_from"):  # the log of another package
            return StoreCursor(FEW_ROWS, [self.partition], with_bodies=True).read(log)
        listed = cast(RowsByPlace, log.delays).rows_from(self.partition, self.offset, self.tasks_max)
        if not listed:
            return [], None
        rows = listed[: 1 + bisect_left([*accumulate(row.count for row in listed)], self.tasks_max)]
        found = log.delays.fetch(rows, PAGE_BYTES)
        # The fetch leaves out tasks beyond PAGE_BYTES, and those that were moved or dropped since the listing. The
        # next page begins with them.
        fetched = {at for row, _ in found for at in range(row.offset, row.end)}
        left_out = (row.offset for row in rows if not fetched.issuperset(range(row.offset, row.end)))
        end = next(left_out, rows[-1].end)
        is_last = len(listed) < self.tasks_max and end == listed[-1].end
        page = decoded([(row, item) for row, item in found if row.offset < end])
        return page, None if is_last else self._replace(offset=end)


class PartitionCursor(NamedTuple):
    """The tasks of a partition from ``offset`` on, and below ``end``."""

    partition: int
    offset: int
    tasks_max: int
    bytes_max: int
    end: int = 1 << 62
    with_rows: bool = False  # whether to ask the store which of them it has

    def read(self, log: TaskLog) -> tuple[list[Entry], PartitionCursor | None]:
        if self.offset >= self.end:
            return [], None
        if not (items := log.read(self.partition, self.offset, self.tasks_max, self.bytes_max)):
            return [], None
        start = items[0].base
        end = items[-1].end
        rows = log.delays.standing(LogPosition(self.partition, start, end - start)) if self.with_rows else []
        fetched = (item for item in items if isinstance(item, Fetched))
        return list(_split(fetched, rows, self.end)), self._replace(offset=end) if end < self.end else None


class ParkedCursor(NamedTuple):
    """The parked tasks of these kinds, the oldest of each kind first."""

    tasks_max: int
    kinds: tuple[str, ...] = ("dead", "suspect")
    after: int = 0

    def read(self, log: TaskLog) -> tuple[list[ParkedTask], ParkedCursor | None]:
        if page := log.parked(self.kinds[0], self.after, self.tasks_max):
            return [task for _, task in page], self._replace(after=page[-1][0])
        return [], ParkedCursor(self.tasks_max, self.kinds[1:]) if self.kinds[1:] else None


async def pages[T](
    with_log: Callable[[Callable[[TaskLog], Any]], Awaitable[Any]], *cursors: PageCursor[T]
) -> AsyncIterator[T]:
    """Yields the pages of one cursor after the other, except empty ones. ``with_log`` runs a function in the
    log's thread."""
    cursor: PageCursor[T] | None
    for first in cursors:
        cursor = first
        while cursor is not None:
            page, cursor = await with_log(cursor.read)
            if page:
                yield page


def decoded(found: FetchedRows) -> list[Entry]:
    """Leaves out the rows that cannot be decoded. They become dead letters when they are due."""
    return [Entry(item, row) for row, item in found if isinstance(item, Fetched)]


def _split(items: Iterable[Fetched], rows: Sequence[WaitRow], end: int) -> Iterator[Entry]:
    """Cuts the items at the borders of the rows, and at ``end``. Both are in the order of their offsets."""
    ahead = deque(rows)
    for item in items:
        at = item.base
        until = min(item.end, end)
        while at < until:
            while ahead and ahead[0].end <= at:
                ahead.popleft()
            row = ahead[0] if ahead and ahead[0].offset <= at else None
            border = min(until, ahead[0].end if row else ahead[0].offset) if ahead else until
            part = item.batch.part(at - item.base, border - at)
            yield Entry(Fetched(item.partition, at, part, item.stored_ms), row)
            at = border
