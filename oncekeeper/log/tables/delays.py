"""Delayed tasks of a log in tables. Short rows (place, count, due time) point to the batches.

A delayed task's message stays where it was appended, and retention does not delete it while a row points to it. So
storing a delayed batch needs only some twenty bytes. To find a task by its id, the store asks the log. The table of
rows is in oncekeeper/log/delay_table.py.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any, Protocol

from oncekeeper.dedup.ids import TaskId
from oncekeeper.errors import InvalidTask
from oncekeeper.log import delay_table as rows_of
from oncekeeper.log import reservations
from oncekeeper.log.delay_port import (
    WAYS,
    Deferral,
    FetchedRows,
    LinesInStore,
    LogPosition,
    Reservation,
    WaitRow,
    WaitsFor,
    counted,
    enqueued,
    fetch_page,
    fetched_up_to,
    gathered,
    reserved_values,
)
from oncekeeper.log.delay_table import LISTED_MAX, OFFSETS, SHIFT, Database, Row
from oncekeeper.log.port import Appended, Fetched, Located, Undecodable
from oncekeeper.message.envelope import TaskBatch

SMALL_BYTES_MAX = 32 << 10
"""Batches up to this size are fetched together. Larger ones are fetched one by one, until the page is full."""
_SMALL = (
    f"SELECT place, count, crc, message FROM batches WHERE length(message) <= {SMALL_BYTES_MAX} AND place IN"
    " (SELECT (SELECT max(b.place) FROM batches b WHERE b.place <= d.place) FROM delayed d WHERE {}) ORDER BY place"
)


class LogTables(Protocol):
    """The methods of the log that this module uses."""

    def _write(self) -> AbstractContextManager[Database]: ...

    def _snapshot(self) -> AbstractContextManager[None]: ...

    def _rows(self, statement: str, values: Sequence[object] = ()) -> list[tuple[Any, ...]]: ...

    def batch_at(self, partition: int, offset: int, count: int) -> Fetched | Undecodable: ...

    def _decoded(self, crc: int, message: bytes, count: int) -> tuple[TaskBatch, object]: ...

    def present(self, rows: Sequence[Row]) -> Sequence[Row]: ...

    def find(self, task_id: TaskId) -> list[Located]: ...

    def put_into(self, database: Database, batches: Sequence[tuple[int, TaskBatch]]) -> list[Appended]: ...


class _BatchReader:
    """Keeps the batches that it has decoded last, because rows often point into the same one."""

    def __init__(self, log: LogTables) -> None:
        self._log = log
        self._last: Fetched | None = None
        self._small: list[tuple[Any, ...]] = []
        self._decoded: dict[int, Fetched] = {}

    def expect(self, places: Sequence[int]) -> None:
        """Reads the small batches of the rows that begin at these places, with one query."""
        ((where, values),) = rows_of.listed(places)
        self._small = self._log._rows(_SMALL.format(where), values)
        self._decoded = {}

    def _batch_of(self, row: WaitRow) -> Fetched | Undecodable:
        place = row.partition << SHIFT | row.offset
        if at := bisect_left(self._small, (place + 1,)):
            base, count, crc, message = self._small[at - 1]
            if place + row.count <= base + count:
                with suppress(InvalidTask):  # ``batch_at`` says what is wrong
                    if base not in self._decoded:
                        batch = self._log._decoded(crc, message, count)[0]
                        self._decoded[base] = Fetched(row.partition, base & OFFSETS, batch)
                    return self._decoded[base]
        return self._log.batch_at(row.partition, row.offset, row.count)

    def tasks_of(self, row: WaitRow) -> Fetched | Undecodable:
        whole = self._last
        if not (
            whole and whole.partition == row.partition and whole.base <= row.offset and row.end <= whole.end
        ):
            found = self._batch_of(row)
            if isinstance(found, Undecodable):
                return found
            whole = self._last = found
        return Fetched(row.partition, row.offset, whole.batch.part(row.offset - whole.base, row.count))


class TableDelays:
    """The WaitStore in the tables of a log."""

    rows_share_batches = True
    """A row points into a batch of the log, which ``fetch`` must decode whole. See ``StoreCursor``."""

    def __init__(self, log: LogTables, clock_ms: Callable[[], int]) -> None:
        self._log = log
        self._clock_ms = clock_ms

    # --- writing --------------------------------------------------------------------------------------------

    def defer(self, tasks: Sequence[Deferral]) -> None:
        if not tasks:
            return
        rows = sorted(_row(task) for task in tasks)
        lines = {
            task.partition << SHIFT | offset: (task.partition, offset, key)
            for task in tasks
            for offset, key in enumerate(reserved_values(task.batch), task.offset)
        }
        with self._log._write() as database:
            free = rows_of.not_standing(database, self._log.present(rows))
            rows_of.insert(database, free, self._clock_ms())
            if lines:
                places = (at for place, count, *_ in free for at in range(place, place + count))
                reservations.reserve(database, [lines[at] for at in places if at in lines])

    def move(self, places: Sequence[LogPosition], due_ms: int, was_ms: int | None = None) -> int:
        now_ms = self._clock_ms()
        with self._log._write() as database:
            moved = rows_of.carve(database, gathered(places), now_ms, was_ms)
            rows_of.insert(database, [(*row[:3], due_ms, row[4]) for row in moved], now_ms)
        return sum(row[1] for row in moved)

    def drop(self, places: Iterable[LogPosition]) -> int:
        wanted = gathered(places)
        if not wanted:
            return 0
        with self._log._write() as database:
            dropped = rows_of.carve(database, wanted, self._clock_ms())
            reservations.release(database, wanted)
        return sum(row[1] for row in dropped)

    def enqueue(self, rows: Sequence[WaitRow]) -> list[Appended]:
        appended: list[Appended] = []
        while rows:
            with self._log._write() as database:
                # Read inside of the transaction, so that nobody can move or drop the rows before the append.
                found, count = fetch_page(self, rows)
                # Leave messages that cannot be decoded. The node makes dead letters of them when it fetches them.
                standing = [(row, item) for row, item in found if isinstance(item, Fetched)]
                again = [(row.partition, enqueued(item.batch, row.due_ms)) for row, item in standing]
                places = gathered(LogPosition(row.partition, row.offset, row.count) for row, _ in standing)
                rows_of.carve(database, places, self._clock_ms())
                reservations.release(database, places)
                appended += self._log.put_into(database, again)
            rows = rows[count:]
        return appended

    def draw_near(self, partitions: Iterable[int], now_ms: int) -> int:
        """Upkeep: moves rows that are due in the next days into the index by due time. Returns how many."""
        drawn = 0
        wanted = set(partitions)
        for partition in sorted(wanted.intersection(rows_of.all_to_draw(self._log._rows, now_ms))):
            for _ in range(rows_of.DRAW_STEPS):
                with self._log._write() as database:
                    step = rows_of.draw_near(database, partition, now_ms)
                drawn += step
                if step < rows_of.DRAW_ROWS:
                    break
        return drawn

    # --- reading --------------------------------------------------------------------------------------------

    def ranges(self) -> rows_of.DueRanges:
        return rows_of.DueRanges(self._log._rows)

    def due(
        self, partitions: Iterable[int], until_ms: int, after: WaitRow | None, limit: int
    ) -> list[WaitRow]:
        if len(partitions := list(partitions)) > 1:
            ranges = self.ranges()
            partitions = [each for each in partitions if ranges.may_have(each, until_ms, after)]
        if not partitions:
            return []
        is_one_query = after is not None and after.reason is WaitsFor.VALUE  # for each partition
        with nullcontext() if is_one_query else self._log._snapshot():
            numbers = {partition: partition for partition in partitions}
            return rows_of.due(self._log._rows, numbers, until_ms, after, limit)

    def fetch(self, rows: Sequence[WaitRow], bytes_max: int = 0) -> FetchedRows:
        reader = _BatchReader(self._log)
        some = (rows[at : at + LISTED_MAX] for at in range(0, len(rows), LISTED_MAX))
        return fetched_up_to(bytes_max, (found for each in some for found in self._fetch_some(each, reader)))

    def _fetch_some(self, rows: Sequence[WaitRow], reader: _BatchReader) -> Iterator[FetchedRows]:
        """Needs two queries for all rows that still stand as they were. On a server, each is a round trip."""
        places = [row.partition << SHIFT | row.offset for row in rows]
        known = {}
        if len(rows) > 1:
            known = rows_of.beginning_at(self._log._rows, places)
            reader.expect(places)
        for place, row in zip(places, rows, strict=True):
            if known.get(place) == (place, row.count, row.partition, row.due_ms, WAYS.index(row.then)):
                found = [(row, reader.tasks_of(row))]
            else:
                found = self._fetch(row, reader)
            # A row and its batch are read by two queries. In between, PostgreSQL's log may have moved both to other
            # offsets (oncekeeper/log/postgresql/lives.py). A missing batch is damage only if its row still exists.
            if any(isinstance(item, Undecodable) for _, item in found):
                found = self._fetch(row, reader)
            yield found

    def _fetch(self, row: WaitRow, reader: _BatchReader) -> FetchedRows:
        return [
            (part, reader.tasks_of(part))
            for part in self.standing(LogPosition(row.partition, row.offset, row.count))
            if part.due_ms == row.due_ms
        ]

    def find(self, task_id: TaskId) -> list[WaitRow]:
        places = (LogPosition(found.partition, found.offset) for found in self._log.find(task_id))
        return sorted(row for place in places for row in self.standing(place))

    def having_rows(self, ids: Sequence[TaskId]) -> set[TaskId]:
        return {task_id for task_id in ids if self.find(task_id)}

    def standing(self, place: LogPosition) -> list[WaitRow]:
        return rows_of.standing(self._log._rows, place.partition, place)

    def rows_from(self, partition: int, offset: int, limit: int) -> list[WaitRow]:
        return rows_of.rows_from(self._log._rows, partition, partition, offset, limit)

    def lines(self, partition: int, numbers: Sequence[int]) -> LinesInStore:
        return reservations.lines(self._log._rows, partition, numbers)

    def reservations(self, below: LogPosition, line: int, until_ms: int) -> list[Reservation]:
        return reservations.of_line(self._log._rows, below.partition, below, line, until_ms)

    def counts(self) -> dict[int, int]:
        return counted(rows_of.counts(self._log._rows))

    def paused_counts(self) -> dict[int, int]:
        return counted(rows_of.paused_counts(self._log._rows))

    def untimed_count(self, partition: int, low_ms: int, high_ms: int) -> int:
        return rows_of.untimed_count(self._log._rows, partition, low_ms, high_ms)


def _row(task: Deferral) -> Row:
    place = task.partition << SHIFT | task.offset
    return place, len(task.batch), task.partition, task.due_ms, WAYS.index(task.then)
