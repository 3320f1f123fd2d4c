"""The table of delayed tasks, with its SQL statements. All logs use it. With Kafka it is in each node's index.

A row stands for neighbouring tasks with the same due time: (place, count, partition, due time, way). The *way* is
"run" or "enqueue". Rows never overlap. The table is sorted by place, which is the order in which tasks arrive. The
owner of a partition needs its rows in the order of their due times.

An index by due time over all rows would be too slow. The due times of new rows are spread over a year, so nearly
each new row changes another page of the index, and a transaction must write each changed page. Therefore the index
has only the rows that are due soon (*near*). The others (*far*) are grouped into spans of about three days. New
rows are added at the end of a span, so only a few hundred pages change, however many tasks wait.

``draw_near`` moves the rows of the next spans into the index, in small steps, days before they are due. (This is
the idea of a hierarchical timing wheel, Varghese and Lauck 1987, on disk.) Each row says whether it is near or far,
and readers look at both kinds. So if a clock is wrong or ``draw_near`` comes late, reading is slower, but no row is
missed.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, Protocol

from oncekeeper.log.delay_port import WAYS, LogPosition, WaitRow, WaitsFor, after_in, waits_for
from oncekeeper.message.envelope import BATCH_TASKS_MAX

SHIFT = 44
"""A place is ``partition << SHIFT | offset``."""
OFFSETS = (1 << SHIFT) - 1
SPAN_SHIFT = 28
"""A span is 2**28 ms: 3.1 days."""
SPANS_NEAR = 1
"""Rows in the present span, and in this many spans after it, are near."""

# How many rows one transaction of ``draw_near`` moves, and the most transactions in one round of upkeep.
DRAW_ROWS = 2_000
DRAW_STEPS = 10

SCHEMA = """
CREATE TABLE delayed (
    place INTEGER PRIMARY KEY,     -- partition << 44 | offset of the first task
    count INTEGER NOT NULL,
    partition INTEGER NOT NULL,
    due_ms INTEGER NOT NULL,       -- epoch
    way INTEGER NOT NULL,          -- what happens then: 0 run, 1 enqueue
    span INTEGER                   -- of the due time, if it is far off; NULL: it is in delayed_by_due
);
CREATE INDEX delayed_by_due ON delayed (partition, due_ms) WHERE span IS NULL;
CREATE INDEX delayed_by_span ON delayed (partition, span) WHERE span IS NOT NULL;
-- Of a partition p, ~p (which is below 0) counts those that wait for their queue to be resumed.
CREATE TABLE delayed_counts (partition INTEGER PRIMARY KEY, tasks INTEGER NOT NULL);
"""
UPGRADE = """
ALTER TABLE delayed ADD COLUMN span INTEGER;
DROP INDEX delayed_by_due;
CREATE INDEX delayed_by_due ON delayed (partition, due_ms) WHERE span IS NULL;
CREATE INDEX delayed_by_span ON delayed (partition, span) WHERE span IS NOT NULL;
"""
"""Changes a table of an older format, without spans. All of its rows are near then."""


class Database(Protocol):
    """A connection to SQLite, or one that takes the same statements (oncekeeper/log/postgresql/connection.py)."""

    def execute(self, statement: str, values: Sequence[Any] = ..., /) -> Any: ...

    def executemany(self, statement: str, rows: Sequence[Sequence[Any]], /) -> Any: ...


Row = tuple[int, int, int, int, int]
"""place, count, partition, due_ms, way."""
Ask = Callable[[str, Sequence[object]], list[tuple[Any, ...]]]

LISTED_MAX = 256  # places in one statement
_FEW = 8  # so many neighbouring places are listed; more get a statement of their own
_NEIGHBOURS = 4 * BATCH_TASKS_MAX
_INSERT = "INSERT INTO delayed VALUES (?, ?, ?, ?, ?, ?)"
_OVERLAPPING = (
    "SELECT place, count, partition, due_ms, way FROM delayed WHERE place >= coalesce("
    "  (SELECT max(place) FROM delayed WHERE place <= ?1), ?1) AND place < ?2 ORDER BY place"
)
_AFTER = "(due_ms, place) > (?2, ?3) AND due_ms <= ?4 ORDER BY due_ms, place LIMIT ?5"
_NEAR = (
    "SELECT due_ms, place, count, way FROM delayed INDEXED BY delayed_by_due"
    f" WHERE partition = ?1 AND span IS NULL AND due_ms >= ?2 AND {_AFTER}"
)
_FAR = (
    "SELECT due_ms, place, count, way FROM delayed INDEXED BY delayed_by_span"
    f" WHERE partition = ?1 AND span = ?6 AND {_AFTER}"
)
_UNTIMED = (
    "SELECT sum(count) FROM delayed INDEXED BY delayed_by_due"
    " WHERE partition = ?1 AND span IS NULL AND due_ms BETWEEN ?2 AND ?3"
)
_NEXT_SPAN = "SELECT min(span) FROM delayed INDEXED BY delayed_by_span WHERE partition = ? AND span >= ?"
_RANGES = "SELECT partition, {} FROM partitions p".format(
    ", ".join(
        f"(SELECT {end}({column}) FROM delayed WHERE partition = p.partition AND span IS {span})"
        for column, span in (("due_ms", "NULL"), ("span", "NOT NULL"))
        for end in ("min", "max")
    )
)
_DRAW = (
    "UPDATE delayed SET span = NULL WHERE place IN (SELECT place FROM delayed INDEXED BY delayed_by_span"
    " WHERE partition = ? AND span <= ? ORDER BY span, place LIMIT ?)"
)


def overlapping(ask: Ask, start: int, end: int) -> list[Row]:
    """Returns the rows with tasks at the places start to end - 1, in order."""
    return [(*row[:5],) for row in ask(_OVERLAPPING, (start, end)) if row[0] + row[1] > start]


def beginning_at(ask: Ask, places: Sequence[int]) -> dict[int, Row]:
    """Returns the rows that begin at these places. On a server, a query for each would cost a round trip."""
    statement = "SELECT place, count, partition, due_ms, way FROM delayed WHERE "
    return {row[0]: row for where, some in listed(places) for row in ask(statement + where, some)}


def _covering(known: Mapping[int, Row], start: int, end: int) -> list[Row]:
    """Returns what ``overlapping`` would, if known rows cover these places from the first on; else nothing."""
    rows = []
    while start < end and (row := known.get(start)):
        rows.append(row)
        start += row[1]
    return rows if start >= end else []


def listed(places: Sequence[int]) -> Iterator[tuple[str, list[int]]]:
    """Yields conditions with their values. A connection may keep each text prepared, so there are few lengths."""
    for at in range(0, len(places), LISTED_MAX):
        some = [*places[at : at + LISTED_MAX]]
        some += some[-1:] * ((1 << (len(some) - 1).bit_length()) - len(some))
        yield f"place IN ({', '.join('?' * len(some))})", some


def standing(ask: Ask, number: int, place: LogPosition) -> list[WaitRow]:
    """Returns the parts of rows at these places, for whatever time they wait. ``number``: what "partition" means in
    the table."""
    start = number << SHIFT | place.offset
    end = start + place.count
    found = []
    for at, count, _, due_ms, way in overlapping(ask, start, end):
        low = max(at, start)
        high = min(at + count, end)
        found.append(WaitRow(due_ms, place.partition, low & OFFSETS, high - low, WAYS[way]))
    return found


def rows_from(ask: Ask, number: int, partition: int, offset: int, limit: int) -> list[WaitRow]:
    """See ``RowsByPlace.rows_from``. ``number``: what "partition" means in the table."""
    first = number << SHIFT
    start = first + offset
    rows = ask(
        "SELECT place, place + count, due_ms, way FROM delayed"
        " WHERE place >= coalesce((SELECT max(place) FROM delayed WHERE place <= ?), 0)"
        " AND place <= ? AND place + count > ? ORDER BY place LIMIT ?",
        (start, first + OFFSETS, start, limit),
    )
    return [
        WaitRow(due_ms, partition, max(at, start) - first, end - max(at, start), WAYS[way])
        for at, end, due_ms, way in rows
    ]


def due(
    ask: Ask, numbers: Mapping[int, int], until_ms: int, after: WaitRow | None, limit: int
) -> list[WaitRow]:
    """Returns the next rows after the cursor that are due up to ``until_ms``, by due time. ``numbers``: for each
    partition, what "partition" means in the table.

    All queries must read the same snapshot. Otherwise a row that is moved into the index between two queries would
    be missed.
    """
    found = []
    for partition, number in sorted(numbers.items()):
        due_ms, offset = after_in(partition, after)
        cursor = due_ms, (number << SHIFT) + min(offset, OFFSETS)
        rows = _due(ask, number, cursor, until_ms, limit)
        found.append([WaitRow(at, partition, place & OFFSETS, n, WAYS[way]) for at, place, n, way in rows])
    return list(islice(heapq.merge(*found), limit))


def _due(
    ask: Ask, partition: int, after: tuple[int, int], until_ms: int, limit: int
) -> list[tuple[int, int, int, int]]:
    """Returns (due_ms, place, count, way) of the next rows of a partition after the cursor (due_ms, place)."""
    cursor = (partition, *after, until_ms, limit)
    found = ask(_NEAR, cursor)
    if waits_for(after[0]) is WaitsFor.VALUE:
        return found  # such rows are never far
    if len(found) == limit:
        until_ms = found[-1][0]
    far: list[tuple[Any, ...]] = []
    span = after[0] >> SPAN_SHIFT
    while len(far) < limit:
        ((span,),) = ask(_NEXT_SPAN, (partition, span))
        if span is None or span > until_ms >> SPAN_SHIFT:
            break
        far += ask(_FAR, (*cursor[:3], until_ms, limit - len(far), span))
        span += 1
    return sorted((*found, *far))[:limit] if far else found


class DueRanges:
    """Between which times the rows of each partition are due. One query tells it for all partitions, so a node
    with nothing due need not ask a server about each."""

    def __init__(self, ask: Ask) -> None:
        self._times: dict[int, list[int]] = {}
        for partition, first_ms, last_ms, first_span, last_span in ask(_RANGES, ()):
            far = [] if first_span is None else [first_span << SPAN_SHIFT, (last_span + 1) << SPAN_SHIFT]
            self._times[partition] = far + ([] if first_ms is None else [first_ms, last_ms])

    def may_have(self, partition: int, until_ms: int, after: WaitRow | None) -> bool:
        """Whether ``due`` could have found a row."""
        times = self._times.get(partition)
        return bool(times and min(times) <= until_ms and (after is None or after.due_ms <= max(times)))


def insert(database: Database, rows: Sequence[Row], now_ms: int) -> None:
    _put(database, rows, now_ms)
    _count(database, rows, 1)


def not_standing(database: Database, rows: Sequence[Row]) -> list[Row]:
    """Returns the parts of these rows whose places are still free. ``rows`` must be sorted; if two of them overlap,
    the first one counts."""
    free: list[Row] = []
    for near in _clusters(rows):
        taken = overlapping(_asking(database), near[0][0], max(row[0] + row[1] for row in near))
        at = free_from = 0
        for place, count, *rest in near:
            end = place + count
            place = max(place, free_from)
            while at < len(taken) and taken[at][0] < end:
                if taken[at][0] > place:
                    free.append((place, taken[at][0] - place, *rest))  # type: ignore[arg-type]
                place = max(place, taken[at][0] + taken[at][1])
                if place > end:
                    break  # it overlaps the next row
                at += 1
            if place < end:
                free.append((place, end - place, *rest))  # type: ignore[arg-type]
            free_from = max(free_from, place, end)
    return free


def _clusters(rows: Sequence[Row]) -> Iterator[list[Row]]:
    """Groups rows that are near each other, so that one query for each group reads few other rows."""
    near: list[Row] = []
    for row in rows:
        if near and row[0] - near[-1][0] > _NEIGHBOURS:
            yield near
            near = []
        near.append(row)
    if near:
        yield near


def carve(
    database: Database, places: Sequence[LogPosition], now_ms: int, was_ms: int | None = None
) -> list[Row]:
    """Deletes the tasks at these places from the table, and returns the deleted parts of rows. ``places`` must be
    sorted and not overlap.

    With ``was_ms`` only tasks with that due time are deleted.
    """
    taken: list[Row] = []
    gone: list[tuple[int, int]] = []  # ranges of places that are covered by whole rows
    starts = [wanted.partition << SHIFT | wanted.offset for wanted in places]
    firsts = [
        start + at for start, each in zip(starts, places, strict=True) for at in range(min(each.count, _FEW))
    ]
    known = beginning_at(_asking(database), firsts) if len(starts) > 1 else {}
    for start, wanted in zip(starts, places, strict=True):
        end = start + wanted.count
        rows = _covering(known, start, end) or overlapping(_asking(database), start, end)
        for place, count, partition, due_ms, way in rows:
            if was_ms not in (None, due_ms):
                continue
            low = max(place, start)
            high = min(place + count, end)
            taken.append((low, high - low, partition, due_ms, way))
            if (low, high) == (place, place + count):
                gone.append((gone.pop()[0] if gone and gone[-1][1] == low else low, high))
                continue
            # Write the rest of the row back now, because the next place may be in the same row.
            database.execute("DELETE FROM delayed WHERE place = ?", (place,))
            ends = ((place, low - place), (high, place + count - high))
            _put(database, [(at, n, partition, due_ms, way) for at, n in ends if n], now_ms)
    for where, some in listed([at for low, high in gone if high - low <= _FEW for at in range(low, high)]):
        database.execute(f"DELETE FROM delayed WHERE {where}", some)
    ranges = [(low, high) for low, high in gone if high - low > _FEW]
    database.executemany("DELETE FROM delayed WHERE place >= ? AND place < ?", ranges)
    _count(database, taken, -1)
    return taken


def draw_near(database: Database, partition: int, now_ms: int) -> int:
    """Moves rows of a partition that have become near into the index, at most DRAW_ROWS. Returns how many."""
    return int(database.execute(_DRAW, (partition, _near_until(now_ms), DRAW_ROWS)).rowcount)


def to_draw(ask: Ask, partitions: Iterable[int], now_ms: int) -> list[int]:
    """Returns those of the partitions that have rows for ``draw_near``."""
    return [
        partition
        for partition in partitions
        for ((span,),) in (ask(_NEXT_SPAN, (partition, -1)),)
        if span is not None and span <= _near_until(now_ms)
    ]


def all_to_draw(ask: Ask, now_ms: int) -> list[int]:
    """Like ``to_draw`` with one query, for a log that has the table ``partitions``."""
    until = _near_until(now_ms)
    return [partition for partition, _, _, span, _ in ask(_RANGES, ()) if span is not None and span <= until]


def counts(ask: Ask) -> dict[int, int]:
    """Returns how many tasks wait in each partition."""
    found: dict[int, int] = {}
    for number, tasks in ask("SELECT partition, tasks FROM delayed_counts", ()):
        partition = number if number >= 0 else ~number
        found[partition] = found.get(partition, 0) + tasks
    return found


def paused_counts(ask: Ask) -> dict[int, int]:
    """Returns for each partition how many tasks wait for their queue to be resumed, or for other tasks."""
    return {~number: tasks for number, tasks in ask("SELECT * FROM delayed_counts WHERE partition < 0", ())}


def untimed_count(ask: Ask, partition: int, low_ms: int, high_ms: int) -> int:
    """Returns how many tasks of a partition have one of these numbers in place of a due time."""
    return int(ask(_UNTIMED, (partition, low_ms, high_ms))[0][0] or 0)


def _near_until(now_ms: int) -> int:
    return (now_ms >> SPAN_SHIFT) + SPANS_NEAR


def _put(database: Database, rows: Iterable[Row], now_ms: int) -> None:
    near = _near_until(now_ms)
    spans = ((row, row[3] >> SPAN_SHIFT) for row in rows)
    # Tasks of a paused queue all have the same due time, so they are added at one place of the index. They need no
    # span.
    database.executemany(
        _INSERT,
        [
            (*row, None if span <= near or waits_for(row[3]) is not WaitsFor.TIME else span)
            for row, span in spans
        ],
    )


def _asking(database: Database) -> Ask:
    return lambda statement, values: database.execute(statement, values).fetchall()


def _count(database: Database, rows: Iterable[Row], sign: int) -> None:
    tasks: dict[int, int] = {}
    for _, count, partition, due_ms, _ in rows:
        number = ~partition if waits_for(due_ms) is not WaitsFor.TIME else partition
        tasks[number] = tasks.get(number, 0) + sign * count
    database.executemany(
        "INSERT INTO delayed_counts VALUES (?, ?) ON CONFLICT (partition)"
        " DO UPDATE SET tasks = delayed_counts.tasks + excluded.tasks",
        list(tasks.items()),
    )
