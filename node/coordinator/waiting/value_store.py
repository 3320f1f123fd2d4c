"""Reads the lines of values (value_lines.py) from the store of delayed tasks (pure).

The rows of a line have a number that stands for its value in place of a due time (``when_admitted`` in
oncekeeper/log/delay_port.py). So the store returns them by their offsets, which is the order of the line.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from operator import attrgetter

from oncekeeper.log.delay_port import LogPosition, WaitReads, WaitRow, WaitsFor, fetch_page
from oncekeeper.node.coordinator.base.store_requests import ALL, LinesLoaded, LineWanted, LoadLines
from oncekeeper.node.coordinator.waiting.due_queue import part_of

_due_of, _offset_of = attrgetter("due_ms"), attrgetter("offset")


def load_lines(store: WaitReads, load: LoadLines) -> LinesLoaded:
    stored = store.lines(load.partition, [each.number for each in load.lines])
    listed = [each for each in load.lines if each.number in stored.with_rows and each.offset != ALL]
    rows: list[WaitRow] = []
    ends = {each.number: ALL for each in load.lines}
    reached = {each.number: each.end for each in load.lines}
    for wanted, (some, end) in zip(listed, _listed(store, load, listed), strict=True):
        some, ends[wanted.number] = _first_tasks(some, end, wanted.tasks_max)
        reached[wanted.number] = min(max([wanted.end, *(row.end for row in some)]), ends[wanted.number])
        rows += some
    rows.sort(key=_offset_of)
    found, count = fetch_page(store, rows) if rows else ([], 0)
    for row in rows[count:]:
        ends[row.line] = min(ends[row.line], row.offset)
    reserved = {
        number: (
            end,
            store.reservations(LogPosition(load.partition, end), number, load.until_ms) if end else [],
        )
        for number, end in reached.items()
        if number in stored.with_reservations
    }
    swept = (
        _rows(store, load.partition, (load.sweep[0], 0), load.sweep[1], load.rows_max) if load.sweep else ()
    )
    holders = [
        row
        for task_id, until_ms in load.holders
        for row in store.find(task_id)
        if row.partition == load.partition
        and (row.reason is WaitsFor.VALUE or (row.reason is WaitsFor.TIME and row.due_ms <= until_ms))
    ]
    return LinesLoaded(
        load,
        tuple(found),
        tuple(ends.values()),
        tuple(swept),
        reserved,
        stored.is_bare,
        holders=tuple(store.fetch(holders) if holders else ()),
    )


def _rows(store: WaitReads, partition: int, first: tuple[int, int], last: int, limit: int) -> list[WaitRow]:
    """Returns the rows from a number and offset on, up to those with the number ``last``."""
    return store.due((partition,), last, WaitRow(first[0], partition, first[1] - 1), limit)


def _listed(
    store: WaitReads, load: LoadLines, lines: Sequence[LineWanted]
) -> Iterator[tuple[Sequence[WaitRow], int]]:
    """Yields the next rows of each line, and the offset up to which these are all. Swept lines share a query."""
    page: list[WaitRow] = []
    page_end = 0  # the page has all rows whose numbers are below this one
    for wanted in lines:
        number = wanted.number
        if wanted.is_swept and number + 1 >= page_end:
            last = lines[-1].number + 1
            page = _rows(store, load.partition, (number, 0), last, load.rows_max + 1)
            page_end = page[-1].due_ms if len(page) > load.rows_max else last + 1
        if wanted.offset == 0 and number + 1 < page_end:
            low, high = bisect_left(page, number, key=_due_of), bisect_left(page, number + 2, key=_due_of)
            yield page[low:high], ALL
        else:
            yield _of_line(store, load.partition, wanted)


def _of_line(store: WaitReads, partition: int, wanted: LineWanted) -> tuple[list[WaitRow], int]:
    number, offset, limit = wanted.number, wanted.offset, wanted.tasks_max + 1
    # The rows of tasks that may have run have the odd number.
    even, odd = (_rows(store, partition, (each, offset), each, limit) for each in (number, number + 1))
    end = min([some[-1].end for some in (even, odd) if len(some) == limit], default=ALL)
    rows = [row for row in (*even, *odd) if row.offset < end]
    if offset and offset not in map(_offset_of, rows):  # the first task may be in the middle of a row
        for row in store.standing(LogPosition(partition, offset, limit))[:1]:
            if row.offset == offset and row.line == number:
                rows.append(row)
    return rows, end


def _first_tasks(rows: Sequence[WaitRow], end: int, count: int) -> tuple[list[WaitRow], int]:
    """Returns the rows of the first ``count`` tasks, and the offset up to which these are all."""
    first: list[WaitRow] = []
    for row in sorted(rows, key=_offset_of):
        if row.count > count:
            return [*first, part_of(row, row.offset, count)] if count else first, row.offset + count
        first.append(row)
        count -= row.count
    return first, end
