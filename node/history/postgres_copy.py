"""Copies rows of a node's history file into the tables of PostgreSQL (node/history/postgres.py), and makes and
drops their partitions."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime
from typing import Any

import psycopg
from psycopg import errors

from oncekeeper.dedup.ids import Ids
from oncekeeper.encryption.keyring import NO_KEYS, KeyRing
from oncekeeper.message.times import wall_ms
from oncekeeper.node.history.id_lookup import short_runs
from oncekeeper.node.history.model import Attempt, Ending, RecordedEvent
from oncekeeper.node.history.postgres import ATTEMPT, EVENT, TIME, HistoryConnection, lock, storable
from oncekeeper.node.history.sealed_texts import SealedTexts

KEYS_MAX = 1000  # of one row
DAY_MS = 86_400_000
_WEEK_MS = 7 * DAY_MS
_MONDAY_MS = 4 * DAY_MS  # 1970-01-05
_ERA_MS = 946_684_800_000  # PostgreSQL counts microseconds from the year 2000


def copied(db: HistoryConnection, life: int) -> int | None:
    """Returns up to which row this life of a file was copied."""
    with db.ours():
        found = db.execute("SELECT copied FROM lives WHERE life = %s", (life,)).fetchone()
    return found[0] if found else None


def copy(
    db: HistoryConnection,
    attempts: Sequence[Attempt],
    events: Sequence[RecordedEvent],
    *,
    node: str,
    life: int,
    after: int,
    last: int,
    ring: KeyRing = NO_KEYS,
) -> None:
    """Writes the rows ``after`` to ``last`` of a file, or none of them. Raises psycopg.Error.

    All weeks of their times must have partitions.
    """
    with db.ours(), db.cursor() as cursor:
        # If the server crashes, the rows and the copied position are lost together, and are copied again.
        cursor.execute("SET LOCAL synchronous_commit = off")
        write_rows(cursor, attempts, events, SealedTexts(ring))
        note_copied(cursor, life, node, after, last)


def write_rows(
    cursor: psycopg.Cursor[Any],
    attempts: Sequence[Attempt],
    events: Sequence[RecordedEvent],
    texts: SealedTexts,
) -> None:
    # Insert the causes in sorted order. Otherwise two nodes could deadlock.
    causes = sorted(
        {(a.cause.id, storable(a.cause.title), storable(a.cause.place)) for a in attempts if a.cause}
    )
    cursor.executemany(
        "INSERT INTO causes VALUES (%s, %s, %s) ON CONFLICT DO NOTHING",
        [(cause, texts.seal(title), place) for cause, title, place in causes],
    )
    rows = (row for each in attempts for row in _attempt_rows(each, texts))
    _copy_rows(cursor, "attempts", ATTEMPT, rows)
    if events:
        _copy_rows(cursor, "events", EVENT, (row for each in events for row in _event_rows(each, texts)))


def note_copied(cursor: psycopg.Cursor[Any], life: int, node: str, after: int, last: int) -> None:
    cursor.execute(
        "INSERT INTO lives VALUES (%s, %s, %s, now()) ON CONFLICT (life)"
        " DO UPDATE SET copied = excluded.copied, at = excluded.at WHERE lives.copied = %s",
        (life, node, last, after),
    )
    if cursor.rowcount != 1:
        raise errors.SerializationFailure("another process has copied these rows")


def _copy_rows(
    cursor: psycopg.Cursor[Any], table: str, columns: dict[str, str], rows: Iterator[tuple[Any, ...]]
) -> None:
    with cursor.copy(f"COPY {table} ({', '.join(columns)}) FROM STDIN (FORMAT binary)".encode()) as copying:
        # In the binary format, a time is an int8.
        copying.set_types([kind.replace(TIME, "int8") for kind in columns.values()])
        for row in rows:
            copying.write_row(row)


def _parts(ids: Ids) -> Iterator[tuple[int | None, int, list[bytes] | None]]:
    for first, count in short_runs(ids):
        yield first, count, None
    for at in range(0, len(ids.keys), KEYS_MAX):
        keys = list(ids.keys[at : at + KEYS_MAX])
        yield None, len(keys), keys


_ENDINGS = {each: each.name.lower() for each in Ending}  # the name of an Enum's member is slow to read


def _attempt_rows(a: Attempt, texts: SealedTexts) -> Iterator[tuple[Any, ...]]:
    place = 0
    times = _micros(a.claimed_ms), _micros(a.started_ms)
    told = [
        texts.seal(storable(a.error)) or None,
        texts.seal(storable(a.trace)) or None,
        storable(a.traceparent) or None,
    ]
    for first, count, keys in _parts(a.ids):
        results = None
        if a.results is not None:
            known = b",".join(a.results[place : place + count]).decode(errors="replace")
            results = texts.seal(f"[{known}]")
        yield (
            _micros(stored_ms(a.ended_ms)), first, count, keys, storable(a.queue), storable(a.handler), a.node,
            a.fence, a.attempt, *times, _ENDINGS[a.ending], results, *told, a.cause.id if a.cause else None,
        )  # fmt: skip
        place += count


def _event_rows(e: RecordedEvent, texts: SealedTexts) -> Iterator[tuple[Any, ...]]:
    for first, count, keys in _parts(e.ids):
        yield (
            _micros(stored_ms(e.at_ms)), first, count, keys, e.index, e.number, e.kind.name.lower(), e.fence,
            e.node, e.incarnation, e.what, storable(e.by), texts.seal(storable(e.reason)),
        )  # fmt: skip


def _micros(at_ms: int) -> int | None:
    return (at_ms - _ERA_MS) * 1000 if at_ms else None


# --- partitions ---------------------------------------------------------------------------------------------


def stored_ms(at_ms: int) -> int:
    """Returns the time under which a row is stored. A clock that is far ahead must not make partitions for a
    distant future, which the retention would not reach."""
    return max(1, min(at_ms, wall_ms() + DAY_MS))


def week_of(at_ms: int) -> int:
    return (stored_ms(at_ms) - _MONDAY_MS) // _WEEK_MS


def make_partitions(db: HistoryConnection, weeks: Iterable[int]) -> None:
    """Makes the partitions that are missing."""
    with db.ours():
        known = _lock_partitions(db)
        for week in sorted(weeks):
            begin, end = (_monday(number) for number in (week, week + 1))
            for table in ("attempts", "events"):
                name = f"{table}_{begin:%Y%m%d}"
                if name in known:
                    continue
                # Unlike PARTITION OF, this does not wait for those who read the table, such as a backup.
                db.execute(f"CREATE TABLE {name} (LIKE {table} INCLUDING DEFAULTS)".encode())
                db.execute(
                    f"ALTER TABLE {table} ATTACH PARTITION {name}"
                    f" FOR VALUES FROM ('{begin:%Y-%m-%d}Z') TO ('{end:%Y-%m-%d}Z')".encode()
                )


def _lock_partitions(db: HistoryConnection) -> set[str]:
    """Returns the names of all partitions, which only we can change until the transaction ends."""
    lock(db)
    tables = "'attempts'::regclass, 'events'::regclass"
    found = db.execute(
        "SELECT relname FROM pg_inherits JOIN pg_class ON pg_class.oid = inhrelid"
        f" WHERE inhparent IN ({tables})".encode()
    )
    return {name for (name,) in found}


def drop_partitions(db: HistoryConnection, before_ms: int) -> list[str]:
    """Deletes the weeks that ended before this time. Returns the names of their tables."""
    last = f"{_monday(week_of(before_ms)):%Y%m%d}"
    with db.ours():
        old = sorted(name for name in _lock_partitions(db) if name.rpartition("_")[2] < last)
        # Wait only briefly for the lock. While we wait for the current readers, all new readers and writers wait
        # behind us.
        db.execute("SET LOCAL lock_timeout = 1000")
        for name in old:
            db.execute(f"DROP TABLE {name}".encode())
    return old


def stored_bytes(db: HistoryConnection) -> int:
    """Returns the size of all weeks, with their indexes."""
    with db.ours():
        sizes = db.execute(
            "SELECT pg_total_relation_size(inhrelid) FROM pg_inherits"
            " WHERE inhparent IN ('attempts'::regclass, 'events'::regclass)"
        )
        return sum(size or 0 for (size,) in sizes)


def analyze(db: HistoryConnection) -> None:
    """Runs ANALYZE on the partitioned tables, on one node a day. Autovacuum analyzes only the partitions, so
    without this the planner would know nothing of the tables as a whole."""
    with db.ours():
        # A publication of all tables refuses updates of a table without a replica identity, and release 0.1.0
        # created ``about`` without one.
        if db.execute("SELECT FROM pg_class WHERE oid = 'about'::regclass AND relreplident = 'd'").rowcount:
            db.execute("SET LOCAL lock_timeout = 1000")  # readers wait behind us
            db.execute("ALTER TABLE about REPLICA IDENTITY FULL")
        due = db.execute(
            "UPDATE about SET analyzed = now() WHERE analyzed < now() - interval '1 day'"
        ).rowcount
    if due:
        with db.ours():
            db.execute("ANALYZE attempts, events")


def _monday(week: int) -> datetime:
    return datetime.fromtimestamp((week * _WEEK_MS + _MONDAY_MS) // 1000, UTC)
