"""Reads the lines of values (value_lines.py) from the store of waiting tasks. These reads wait for the store, so
the coordinator does not call them itself. It returns a LoadLines, which its node answers with ``load_lines``.

A *line* has the waiting tasks of one value of ``per``, such as one customer. The *store* is a table beside the log,
sorted by due time. One *row* holds one or more tasks with consecutive offsets in the log. In place of a due time,
the rows of a line have a short hash of its value (``when_admitted`` in oncekeeper/log/delay_port.py, and
``WaitRow.line``). So the store returns them by their offsets, which is the order of the line.

That hash is even. Very old tasks are stored under the hash plus 1. They may have run so long ago that the cluster
has forgotten it, so the node must not treat them as new.

A *sweep* goes through a range of hashes, and reads the first tasks of each, to find lines that are not in memory.
A *reservation* keeps the place of an ordered task in its line, while the task waits for a time or for other tasks.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from operator import attrgetter

from oncekeeper.log.delay_port import FetchedRows, LogPosition, WaitReads, WaitRow, WaitsFor, fetch_page
from oncekeeper.node.coordinator.base.store_requests import ALL, LinesLoaded, LineWanted, LoadLines
from oncekeeper.node.coordinator.waiting.due_queue import part_of

FIRST_TASKS = 16
"""The most tasks in a line's first load, and of each hash in a sweep. Few, because they take up memory until their
value's limit or order lets them run."""
_offset_of = attrgetter("offset")


def load_lines(store: WaitReads, load: LoadLines) -> LinesLoaded:
    """Answers a LoadLines: reads the next tasks of its lines, their reservations, and one step of its sweep. It
    also looks by id for ``load.holders``: tasks that have a permit to run, but are not in memory. Each is a pair
    (id, time limit by the wall clock). If the task's row waits for a time, it is fetched only if it is due by that
    limit. A row that waits for a paused queue or for room in memory is never fetched. The task's other rows in this
    partition always are.

    For each hash, the answer has the offset below which its rows were read. The offset ALL means that the hash has
    no further row."""
    firsts, swept, sweep_from = _sweep(store, load, *load.sweep) if load.sweep else ([], {}, None)
    ends = {each.short_hash: ALL for each in load.lines}  # for each hash: how far its rows are read
    stored = store.lines(load.partition, [*(ends | swept)])
    rows: list[WaitRow] = []
    # For each hash: the offset below which its reservations are read. A reservation holds back only later tasks, so
    # they are needed only up to the last task that the line has had in memory (``LineWanted.end``) or gets now. A
    # hash that only the sweep has met gets 0: none is read.
    reached = dict.fromkeys(swept, 0) | {each.short_hash: each.end for each in load.lines}
    for wanted in load.lines:
        if (short_hash := wanted.short_hash) in stored.with_rows and wanted.offset != ALL:
            some, ends[short_hash] = _first_tasks(*_of_line(store, load.partition, wanted), wanted.tasks_max)
            reached[short_hash] = min(max([wanted.end, *(row.end for row in some)]), ends[short_hash])
            rows += some
    rows.sort(key=_offset_of)
    found, count = fetch_page(store, rows) if rows else ([], 0)
    for row in rows[count:]:  # these exceeded the byte limit of one fetch, and are left for a later load
        ends[row.line] = min(ends[row.line], row.offset)
    reserved = {
        short_hash: (
            end,
            store.reservations(LogPosition(load.partition, end), short_hash, load.until_ms) if end else [],
        )
        for short_hash, end in reached.items()
        if short_hash in stored.with_reservations
    }
    holders = [
        row
        for task_id, until_ms in load.holders
        for row in store.find(task_id)
        if row.partition == load.partition
        and (row.due_ms <= until_ms if row.reason is WaitsFor.TIME else row.reason is not WaitsFor.QUEUE)
    ]
    held = tuple(store.fetch(holders) if holders else ())
    return LinesLoaded(
        load, (*found, *firsts), ends, swept, sweep_from, reserved, stored.is_bare, holders=held
    )


def _rows(store: WaitReads, partition: int, first: tuple[int, int], last: int, limit: int) -> list[WaitRow]:
    """Returns up to ``limit`` rows, sorted by hash and then offset. They begin at ``first``, a (hash, offset), and
    end with those of the hash ``last``."""
    return store.due((partition,), last, WaitRow(first[0], partition, first[1] - 1), limit)


def _sweep(
    store: WaitReads, load: LoadLines, first: int, last: int
) -> tuple[FetchedRows, dict[int, int], int | None]:
    """Makes one step of a sweep over the hashes from ``first`` to ``last``. Returns three things: the first tasks
    of each hash; by hash, the offset below which these are all its tasks; and the hash with which to go on (None:
    the sweep is over). Hashes are even, so the next one is 2 higher."""
    page = _rows(store, load.partition, (first, 0), last, load.rows_max + 1)
    # ``cut``: if the page is full, its last hash, which may have further rows; else None. A line's rows under its
    # even number all come before those under its odd number, so an unread row may have any offset. Therefore that
    # line counts as read only up to offset 0, and must be loaded by itself.
    cut = page[-1].line if len(page) > load.rows_max else None
    rows = []
    ends = {}
    for short_hash, same in groupby(page, attrgetter("line")):
        some, end = _first_tasks([*same], ALL, FIRST_TASKS)
        ends[short_hash] = 0 if short_hash == cut else end
        rows += some
    found, count = fetch_page(store, rows) if rows else ([], 0)
    if count < len(rows):  # the messages exceeded the byte limit of one fetch, so the step ends earlier
        cut = rows[count - 1].line
        ends = {short_hash: end for short_hash, end in ends.items() if short_hash < cut} | {cut: 0}
    return found, ends, None if cut is None or cut + 2 > last else cut + 2


def _of_line(store: WaitReads, partition: int, wanted: LineWanted) -> tuple[list[WaitRow], int]:
    """Returns a line's rows from the wanted offset on, and the offset below which these are all such rows."""
    short_hash = wanted.short_hash
    offset = wanted.offset
    limit = wanted.tasks_max + 1
    # Read both numbers of the line: the even one, and the odd one of tasks that may have run.
    even, odd = (
        _rows(store, partition, (each, offset), each, limit) for each in (short_hash, short_hash + 1)
    )
    end = min([some[-1].end for some in (even, odd) if len(some) == limit], default=ALL)
    rows = [row for row in (*even, *odd) if row.offset < end]
    # ``_rows`` misses a row that begins before ``offset`` and reaches past it. ``standing`` finds rows by the
    # offsets that they cover, and returns only the part from ``offset`` on.
    if offset and offset not in map(_offset_of, rows):
        for row in store.standing(LogPosition(partition, offset, limit))[:1]:
            if row.offset == offset and row.line == short_hash:
                rows.append(row)
    return rows, end


def _first_tasks(rows: Sequence[WaitRow], end: int, count: int) -> tuple[list[WaitRow], int]:
    """Returns the rows of the first ``count`` tasks, and the offset below which these are all tasks of the line.
    ``end`` is the offset below which ``rows`` is complete, and is returned if ``rows`` has at most ``count``
    tasks."""
    first: list[WaitRow] = []
    for row in sorted(rows, key=_offset_of):
        if row.count > count:
            return [*first, part_of(row, row.offset, count)] if count else first, row.offset + count
        first.append(row)
        count -= row.count
    return first, end
