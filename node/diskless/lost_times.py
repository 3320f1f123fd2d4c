"""Tells people that the database went back, and which of its commits may be lost.

The ledger cannot know what it has lost, and the container that notices it exits. So each recovery leaves a row in
``meta``, which ``attention`` shows for a day, or until a person acknowledges it. Before that row exists, a stand-in
asks the origin itself.
"""

from __future__ import annotations

from typing import Final

import msgspec

from oncekeeper.log.postgresql.connection import Connection
from oncekeeper.log.postgresql.lives import VERSION
from oncekeeper.log.postgresql.origin import follow_origin, read_beginning
from oncekeeper.node.telemetry.lost_commits import LostCommits
from oncekeeper.raft.stored.rows import ListState

SHOWN_MS: Final = 24 * 3_600_000
_PREFIX: Final = "went back "
"""The name of a row goes on with the origin, so a recovery that is begun anew leaves the first row as it is."""
_OLD: Final = (
    f"CASE WHEN starts_with(name, '{_PREFIX}') THEN"
    f" (value::json ->> 'until_ms')::bigint < extract(epoch FROM clock_timestamp()) * 1000 - {SHOWN_MS} END"
)
"""Null for the other rows of ``meta``."""


def record_lost_time(connection: Connection, ledger_ms: int, restored_ms: int) -> None:
    """``ledger_ms``: the ledger's ``database_ms``. Raises psycopg.Error, like the other functions."""
    origin, lost = _present(connection, ledger_ms, restored_ms)
    row = _PREFIX + origin, msgspec.json.encode(lost).decode()
    with connection.transaction():
        connection.execute(f"DELETE FROM meta WHERE {_OLD}")
        connection.execute("INSERT INTO meta VALUES (?, ?) ON CONFLICT DO NOTHING", row)


def read_lost_times(connection: Connection) -> list[LostCommits]:
    return [*_recorded(connection).values()]


def forget_lost_times(connection: Connection, standing: ListState) -> list[LostCommits] | None:
    """Returns what is no longer shown, or None if a recovery has yet to end: that would record its time again."""
    if _needs_recovery(connection, standing):
        return None
    with connection.transaction():
        found = _recorded(connection)
        connection.execute("DELETE FROM meta WHERE name = ANY(?::text[])", ([*found],))
    return [*found.values()]


def find_lost_times(connection: Connection, ledger_ms: int, standing: ListState) -> list[LostCommits]:
    """Like ``read_lost_times``, but also has the one for which no container has begun a recovery."""
    found = _recorded(connection)
    if _needs_recovery(connection, standing):
        origin, lost = _present(connection, ledger_ms or standing.at_ms, 0)
        found.setdefault(_PREFIX + origin, lost)
    return [*found.values()]


def _needs_recovery(connection: Connection, standing: ListState) -> bool:
    return bool(standing.restored_ms) or follow_origin(connection) != standing.origin


def _recorded(connection: Connection) -> dict[str, LostCommits]:
    rows = connection.execute(f"SELECT name, value FROM meta WHERE NOT {_OLD} ORDER BY value").fetchall()
    return {name: msgspec.json.decode(value, type=LostCommits) for name, value in rows}


def _present(connection: Connection, ledger_ms: int, until_ms: int) -> tuple[str, LostCommits]:
    origin = follow_origin(connection)
    if not connection.execute("SELECT FROM meta WHERE name = ?", (VERSION,)).rowcount:
        return origin, LostCommits(ledger_ms, until_ms, "")  # the tables of release 0.3.0 say no more
    cause, row_ms = read_beginning(connection)
    # Either may be too late: a wrong witness has moved the ledger on, or the former origin was a copy, too.
    from_ms = min(filter(None, (row_ms, ledger_ms)), default=0)
    return origin, LostCommits(from_ms, until_ms, cause)
