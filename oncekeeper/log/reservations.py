"""Finds by their value (``per``) the stored tasks that wait for a time or for other tasks.

A task has one row in the table of delayed tasks (delay_table.py), and that row is sorted by what the task waits
for. If the task has an order, later tasks of its value must find it nevertheless. So it also has a *reservation*,
which is written and deleted in the same transactions as its row.

Reservations are rows of the same table, with the number of their line in place of a due time, and a tag in
place of a count. Their places and partitions are below 0, where no other query looks, also of earlier releases.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from oncekeeper.log.delay_port import (
    WAYS,
    WHEN_ADMITTED_MS,
    WHEN_EXECUTED_MS,
    WHEN_RESUMED_MS,
    LinesInStore,
    LogPosition,
    Reservation,
    WaitRow,
    gathered,
    tag_of,
    when_admitted,
)
from oncekeeper.log.delay_table import OFFSETS, SHIFT, Ask, Database

_BELOW = 1 << 62
"""A reservation's place is so far below that of its task."""
_NEAR = "FROM delayed INDEXED BY delayed_by_due WHERE span IS NULL AND partition ="
# Not min(): without statistics, PostgreSQL reads all rows for it. And sweeps leave deleted rows at the low end.
_LAST = "AND due_ms >= ?3 ORDER BY due_ms DESC LIMIT 1"
_ANY = f"SELECT (SELECT due_ms {_NEAR} ?1 {_LAST}), (SELECT due_ms {_NEAR} ?2 {_LAST})"
_OF_LINE = (
    "SELECT r.place, r.count, d.due_ms, d.place, d.count, d.way"
    " FROM delayed r INDEXED BY delayed_by_due JOIN delayed d"
    f" ON d.place = (SELECT max(place) FROM delayed WHERE place <= r.place + {_BELOW})"
    " WHERE r.span IS NULL AND r.partition = ?1 AND r.due_ms = ?2 AND r.place < ?3"
    f" AND d.place + d.count > r.place + {_BELOW}"
)
_UP_TO = f"{_OF_LINE} AND (d.due_ms <= ?4 OR d.due_ms >= {WHEN_EXECUTED_MS})"
_NEXT = f"{_OF_LINE} AND d.due_ms > ?4 AND d.due_ms < {WHEN_RESUMED_MS} ORDER BY d.due_ms, r.place LIMIT 1"
_BOTH = f"{_UP_TO} UNION ALL SELECT * FROM ({_NEXT}) soonest ORDER BY 1"


def reserve(database: Database, tasks: Sequence[tuple[int, int, bytes]]) -> None:
    """``tasks``: the partition, the offset and the value's key of each."""
    if tasks:
        release(database, gathered(LogPosition(number, offset) for number, offset, _ in tasks))
        database.executemany(
            "INSERT INTO delayed VALUES (?, ?, ?, ?, ?, ?)",
            [
                ((number << SHIFT | offset) - _BELOW, tag_of(key), ~number, when_admitted(key), 0, None)
                for number, offset, key in tasks
            ],
        )


def release(database: Database, places: Iterable[LogPosition]) -> None:
    if database.execute("SELECT min(place) < 0 FROM delayed").fetchall()[0][0]:
        starts = (((each.partition << SHIFT | each.offset) - _BELOW, each.count) for each in places)
        database.executemany(
            "DELETE FROM delayed WHERE place >= ? AND place < ?", [(at, at + count) for at, count in starts]
        )


def lines(ask: Ask, number: int, wanted: Sequence[int]) -> LinesInStore:
    """``number``: what "partition" means in the table."""
    ((row, reservation),) = ask(_ANY, (number, ~number, WHEN_ADMITTED_MS))
    return LinesInStore(
        frozenset() if row is None else _having(ask, number, wanted),
        frozenset() if reservation is None else _having(ask, ~number, wanted),
        row is None and reservation is None,
    )


def _having(ask: Ask, number: int, wanted: Sequence[int]) -> frozenset[int]:
    if not wanted:
        return frozenset()
    statement = (
        f"WITH wanted (line) AS (VALUES {', '.join(['(?)'] * len(wanted))})"
        f" SELECT line FROM wanted WHERE (SELECT due_ms {_NEAR} ?"
        " AND due_ms BETWEEN line AND line + 1 ORDER BY due_ms LIMIT 1) IS NOT NULL"
    )
    return frozenset(line for (line,) in ask(statement, (*wanted, number)))


def of_line(ask: Ask, number: int, below: LogPosition, line: int, until_ms: int) -> list[Reservation]:
    found = ask(_BOTH, (~number, line, (number << SHIFT) + below.offset - _BELOW, until_ms))
    return [
        Reservation(at & OFFSETS, WaitRow(due_ms, below.partition, place & OFFSETS, count, WAYS[way]), tag)
        for at, tag, due_ms, place, count, way in found
    ]
