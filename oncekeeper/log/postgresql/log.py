"""The task log in a PostgreSQL database. Its tables are explained in oncekeeper/log/tables/log.py.

- An append locks its partitions until the end of its transaction. So the offsets of a partition become visible in
  their order, and a reader cannot pass a task that is not committed yet. Appends to different partitions run side
  by side.
- All other writers wait for each other: they lock a row of ``meta``.
- A transaction is sent in two packets: one to lock, and one to write and commit. Small submits need only one
  (oncekeeper/log/postgresql/quick_append.py).
- After an append, NOTIFY tells all nodes which partitions have grown, and up to where
  (oncekeeper/log/postgresql/listener.py). The NOTIFY has a transaction of its own, because a transaction with a
  NOTIFY keeps all other such transactions waiting while it commits.
- After any error the connection is closed. The next call opens a new one, and looks whether the server is still the
  same (oncekeeper/log/postgresql/lives.py).
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import psycopg
from psycopg.pq import TransactionStatus

from oncekeeper.dedup.ids import TaskId
from oncekeeper.encryption.keyring import NO_KEYS, KeyRing
from oncekeeper.errors import LogUnusable
from oncekeeper.log.delay_table import OFFSETS, SHIFT, Database, Row
from oncekeeper.log.other_writers import OtherWriters
from oncekeeper.log.port import READ_ITEMS_MAX, Appended, Item, TaskResult, UnknownAppend, Unsent
from oncekeeper.log.postgresql import quick_append
from oncekeeper.log.postgresql.address import PostgresAddress, unusable
from oncekeeper.log.postgresql.aside_table import PostgresAsideTable
from oncekeeper.log.postgresql.connection import NOT_PREPARED, Connection
from oncekeeper.log.postgresql.lives import STANDS, Lives, Seen, follow_life
from oncekeeper.log.postgresql.run_index import HAS_RUN_INDEX, add_run_index, run_index_name
from oncekeeper.log.postgresql.rush import COVERED_S, RUSH, Rush
from oncekeeper.log.postgresql.schema import prepare
from oncekeeper.log.postgresql.server_record import Purpose
from oncekeeper.log.run_port import PageWrite
from oncekeeper.log.tables.aside_table import RUNS_BELOW
from oncekeeper.log.tables.log import Bounds, Piece
from oncekeeper.log.tables.run_log import TableRunLog
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.times import wall_ms

_log = logging.getLogger("oncekeeper.log")

_UNKNOWN = ("08", "40003", "57", "58", "XX")
"""SQLSTATEs that leave open whether a COMMIT was carried out: the connection or the server failed."""
_CUT = ("08", "57P", "55P03", "25006", *NOT_PREPARED)
"""SQLSTATEs after which a new connection may work: this one was ended, perhaps long ago; or a pooler has moved it
to another process; or it waited too long for a lock, whose holder we may have ended since; or its server has
become read-only."""


class _Reconnect(Unsent):
    """Nothing was stored, and a new connection may work at once: this one was ended, a pooler gave us another
    server process, or the server was restarted."""


class PostgresLog(TableRunLog):
    """A TaskLog in PostgreSQL. It connects when it is first used, and again after an error."""

    purpose: Purpose = "log"
    _aside_class = PostgresAsideTable

    def __init__(
        self,
        address: PostgresAddress,
        *,
        create: bool,
        partitions: int,
        cluster_id: str,
        clock_ms: Callable[[], int] = wall_ms,
        seen: Seen | None = None,
        ring: KeyRing = NO_KEYS,
    ) -> None:
        super().__init__(partitions, clock_ms, ring)
        self.address = address
        self.seen = seen or Seen()
        self.lives = Lives("", [])
        self._create = create
        self.cluster_id = cluster_id
        self._connection: Connection | None = None
        self._grown: dict[int, int] = {}
        self._others = OtherWriters(appends=32)
        self.has_met_others = self._may_rush = False
        self._rush = Rush(self.seen.copy)

    def close(self) -> None:
        if self._connection is not None:
            self._connection.raw.close()
            self._connection = None

    def open(self) -> Connection:
        """Returns the connection, and connects if there is none. Raises LogUnusable."""
        if self._connection is not None and not self._connection.raw.is_spent:
            return self._connection
        self.close()
        connection = None
        try:
            connection = Connection(self.address, self.purpose)
            is_diskless = prepare(connection, self.address, self._create, self._partitions, self.cluster_id)
            # Other clusters may have nodes of a release that ignores RUSH.
            self._may_rush = is_diskless and not connection.has_other_isolation
            self.lives = follow_life(connection, self.seen)
        except (psycopg.Error, LogUnusable) as error:
            if connection is not None:
                connection.raw.close()
            if isinstance(error, LogUnusable):
                raise
            raise unusable(self.address, error) from error
        self._connection = connection
        return connection

    def _text(self, error: Exception) -> str:
        return f"{self.address}: {' '.join(str(error).split())}"

    # --- writing --------------------------------------------------------------------------------------------------

    def _open_to_write(self) -> Connection:
        if self._connection is not None and self._connection.has_ended():
            self.close()  # the first packet may have the commit, and nobody could tell that it has not arrived
        try:
            return self.open()
        except LogUnusable as error:
            raise Unsent(str(error)) from error

    def _failure(self, error: Exception, is_committing: bool) -> Exception:
        text = self._text(error) if isinstance(error, psycopg.Error) else str(error)
        if is_committing and _is_unknown(error):
            return UnknownAppend(text)
        return _Reconnect(text) if _is_cut(error) else Unsent(text)

    @contextmanager
    def _write(self, alone: bool = True, grows: Collection[int] = ()) -> Iterator[Connection]:
        """``grows``: the partitions whose new ends only the server will know."""
        connection = self._open_to_write()
        self._grown = {}
        is_committing = False
        commit = None
        try:
            with connection.begun(plans_once=bool(grows)):
                if alone:
                    self._lock_writers(connection)
                yield connection
                is_committing = True  # before the call, because it may send the COMMIT and then fail
                commit = connection.execute("COMMIT")
                if len(grows) == 1:
                    connection.execute(_TELL_END, (connection.schema, *grows))
                elif grows:
                    connection.execute(_TELL_ENDS, (connection.schema, tuple(grows)))
                elif self._grown:
                    connection.execute("SELECT pg_notify(?, ?)", (connection.schema, grown_text(self._grown)))
            if not commit.is_commit:
                raise Unsent(f"{self.address}: the transaction was rolled back")
        except (psycopg.Error, LogUnusable) as error:
            self.close()
            if commit is None or not commit.is_commit:
                raise self._failure(error, is_committing) from error
            _log.warning("nodes were not told of new tasks: %s", error)
        except BaseException:
            self.close()  # this also rolls back
            raise
        self.seen.see(self._grown)

    def _lock_writers(self, connection: Connection) -> None:
        self._same_life(
            connection.execute(
                f"SELECT value = ? AND {STANDS} FROM meta m WHERE name = 'life' FOR UPDATE",
                (self.lives.life,),
            ).fetchall()[0][0]
        )

    def _standing(self, database: Database, partitions: Iterable[int]) -> Bounds:
        numbers = sorted(set(partitions))
        # Most appends are single tasks. With ANY, an append would take the server a third longer.
        which, wanted = ("= ?", numbers[0]) if len(numbers) == 1 else ("= ANY(?)", numbers)
        rows = database.execute(
            f'SELECT p.partition, p."end", p.committed, m.value = ? AND {STANDS}'
            f" FROM partitions p JOIN meta m ON m.name = 'life' WHERE p.partition {which}"
            " ORDER BY p.partition FOR UPDATE OF p",
            (self.lives.life, wanted),
        ).fetchall()
        if rows:
            self._same_life(rows[0][3])
        return {partition: (end, committed) for partition, end, committed, _ in rows}

    def _same_life(self, stands: bool) -> None:
        if not stands:
            raise _Reconnect(f"{self.address}: the server was restarted a moment ago: try again")

    def _append(self, batches: Sequence[TaskBatch], only_new: bool) -> tuple[list[Appended], set[TaskId]]:
        try:
            return super()._append(batches, only_new)
        except _Reconnect:
            return super()._append(batches, only_new)
        except Unsent as error:
            if not isinstance(error.__cause__, psycopg.errors.UniqueViolation):
                raise
            return super()._append(batches, only_new)  # another process took the place of a list of children

    def _append_at_once(self, pieces: Sequence[Piece]) -> list[Appended]:
        if not quick_append.is_quick(pieces):
            return []
        began_s = time.monotonic()
        if self._may_rush and len(pieces) == 1 and not pieces[0][1].ids.keys and self._rush.count(began_s):
            former_ends = self._append_in_rush(pieces[0])
        else:
            with self._write(alone=False, grows={piece[0] for piece in pieces}) as connection:
                sent = quick_append.send(
                    connection, pieces, self._to_lock(pieces), self.lives.life, self._clock_ms()
                )
            former_ends = sent.fetchall()
        if not former_ends:
            return []
        appended = quick_append.places(pieces, dict(former_ends))
        self.seen.see({each.partition: each.base + each.count for each in appended})
        self.has_met_others = self._others.overlap(appended, self.partitions, began_s, time.monotonic())
        return appended

    def _append_in_rush(self, piece: Piece) -> list[tuple[int, int]]:
        connection = self._open_to_write()
        try:
            former_ends = quick_append.commit_single(connection, piece, self.lives.life, self._clock_ms())
        except psycopg.Error as error:
            self.close()
            raise self._failure(error, is_committing=True) from error
        if (now_s := time.monotonic()) > self._rush.told_s + COVERED_S:
            try:
                connection.commit_one("SELECT pg_notify(?, ?)", (connection.schema, RUSH))
                self._rush.told_s = now_s
            except psycopg.Error as error:
                _log.warning("nodes were not told of new tasks: %s", error)
        return former_ends

    def commit(self, positions: Mapping[int, int]) -> None:
        """Moves committed positions forwards. Clients that append to these partitions must wait meanwhile, so this
        method sends everything at once. So it costs them as much as one more append."""
        if not positions:
            return
        numbers = sorted(positions)
        with self._write(alone=False) as database:
            wanted = [positions[number] for number in numbers]
            valid = database.execute(_COMMIT, (numbers, self.lives.life, wanted))
        if valid.fetchall()[0][0] < len(numbers):
            super().commit(positions)  # raises the error that says what is wrong

    def keep_results(self, results: Sequence[TaskResult]) -> None:
        try:
            super().keep_results(results)
        except Unsent, UnknownAppend:  # the connection has ended, or another process took the same place
            super().keep_results(results)

    def append_pages(self, writes: Sequence[PageWrite]) -> tuple[list[bool], list[Appended]]:
        try:
            is_bare = len(writes) == 1 and quick_append.is_bare_page(writes[0])
            if is_bare and not (connection := self._open_to_write()).has_other_isolation:
                return [self._append_bare_page(connection, writes[0])], []
            return super().append_pages(writes)
        except Unsent:  # the connection has ended, or another process took the same page or place
            return super().append_pages(writes)

    def _append_bare_page(self, connection: Connection, write: PageWrite) -> bool:
        (row,) = self._record_rows([write.page], self._below_runs())
        try:
            return quick_append.commit_page(connection, row, write.follows)
        except psycopg.Error as error:
            self.close()
            raise self._failure(error, is_committing=True) from error

    def run_index_builder(self) -> Callable[[], None] | None:
        has_index = self._rows(HAS_RUN_INDEX, (run_index_name(self.address.schema),))
        return None if has_index else partial(add_run_index, self.address)

    def _below_runs(self) -> int:
        return RUNS_BELOW + self._aside.below_results()

    def _put(self, database: Database, pieces: Sequence[Piece], standing: Bounds) -> list[Appended]:
        appended = super()._put(database, pieces, standing)
        for place in appended:
            self._grown[place.partition] = place.base + place.count
        return appended

    def present(self, rows: Sequence[Row]) -> Sequence[Row]:
        return [row for row in rows if not self.lives.is_past(row[0])]

    @property
    def life(self) -> str:
        # A pooler may have kept our connection while the server was restarted.
        if self._rows(f"SELECT value, {STANDS} FROM meta m WHERE name = 'life'") != [(self.lives.life, True)]:
            self.close()
            self.open()
        return self.lives.life

    @property
    def bases(self) -> Mapping[int, int]:
        """The offset at which each partition began the present life."""
        return self.lives.bases

    def _swap(self, statement: str, values: Sequence[object]) -> bool:
        """Uses no transaction: a node that is suspended inside one would keep all other nodes from claiming
        tasks."""
        return bool(self._rows(f"{statement} RETURNING 1", values))

    # --- reading --------------------------------------------------------------------------------------------------

    def _rows(self, statement: str, values: Sequence[object] = ()) -> list[tuple[Any, ...]]:
        former = self._connection
        connection = self.open()
        is_alone = connection.raw.pgconn.transaction_status == TransactionStatus.IDLE
        try:
            return connection.execute(statement, values).fetchall()
        except psycopg.Error as error:
            if not connection.raw.pgconn.pipeline_status:  # not inside of ``_write``
                self.close()
                # The server may have ended the connection while it was idle. Only a query can safely be repeated.
                if connection is former and is_alone and _is_cut(error) and statement.startswith("SELECT"):
                    return self._rows(statement, values)
            raise LogUnusable(self._text(error)) from error

    def stored_bytes(self) -> int:
        statement = (
            "SELECT sum(pg_total_relation_size(oid)) FROM pg_catalog.pg_class"
            " WHERE relname IN ('batches', 'keys', 'aside', 'delayed') AND relnamespace ="
            " (SELECT relnamespace FROM pg_catalog.pg_class WHERE oid = (SELECT tableoid FROM meta LIMIT 1))"
        )
        return int(self._rows(statement)[0][0])

    def _containing(self, text: bytes) -> tuple[str, object]:
        return "message LIKE ?", b"%" + text.replace(b"\\", b"\\\\").replace(b"_", b"\\_") + b"%"

    @contextmanager
    def _snapshot(self) -> Iterator[None]:
        self._rows("SELECT 1")  # connects again, if the connection is broken
        connection = self.open()
        try:
            with connection.transaction():
                connection.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY")
                yield
        except psycopg.Error as error:
            self.close()
            raise LogUnusable(self._text(error)) from error

    @contextmanager
    def _scan(
        self, partition: int, offset: int, tasks_max: int, bytes_max: int
    ) -> Iterator[Iterable[tuple[Any, ...]]]:
        yield self._rows(SCAN, scan_values(partition, offset, tasks_max, bytes_max))

    def items(
        self, rows: Iterable[tuple[Any, ...]], partition: int, offset: int, tasks_max: int, bytes_max: int
    ) -> list[Item]:
        found = super().items(rows, partition, offset, tasks_max, bytes_max)
        if found:
            self.seen.see({partition: found[-1].end})
        return found


_TELL_END = "SELECT pg_notify(?, partition || ':' || \"end\") FROM partitions WHERE partition = ?"
_TELL_ENDS = (
    "SELECT pg_notify(?, string_agg(partition || ':' || \"end\", ' '))"
    " FROM partitions p WHERE p.partition = ANY(?)"
)
_COMMIT = (
    "WITH standing AS ("
    "  SELECT p.partition, p.\"end\" FROM partitions p JOIN meta m ON m.name = 'life'"
    f"  WHERE p.partition = ANY(?1) AND m.value = ?2 AND {STANDS} ORDER BY p.partition FOR UPDATE OF p"
    "), valid AS ("
    "  SELECT partition, position FROM standing"
    "  JOIN unnest(?1::integer[], ?3::bigint[]) AS wanted (partition, position) USING (partition)"
    '  WHERE position <= "end"'
    "), moved AS ("
    "  UPDATE partitions AS p SET committed = position FROM valid"
    "  WHERE p.partition = valid.partition AND committed < position"
    "  AND (SELECT count(*) FROM valid) = cardinality(?1)"
    ") SELECT count(*) FROM valid"
)
SCAN = (
    "SELECT place, count, stored_ms, crc, message FROM ("
    "  SELECT place, count, stored_ms, crc, message, sum(count) OVER (ORDER BY place) - count AS tasks,"
    "    sum(length(message)) OVER (ORDER BY place) - length(message) AS size"
    "  FROM (SELECT place, count, stored_ms, crc, message FROM batches WHERE place >= coalesce("
    "    (SELECT max(place) FROM batches WHERE place >= ? AND place <= ?), ?)"
    "    AND place < ? AND place + count > ? ORDER BY place LIMIT ?) near) summed"
    " WHERE tasks < ? AND size < ? ORDER BY place"
)
"""Reads no more rows than needed: a backlog may have gigabytes."""


def scan_values(partition: int, offset: int, tasks_max: int, bytes_max: int) -> tuple[int, ...]:
    low = partition << SHIFT
    at = low | offset
    return low, at, low, low + OFFSETS + 1, at, READ_ITEMS_MAX, max(1, tasks_max), max(1, bytes_max)


def grown_text(ends: Mapping[int, int]) -> str:
    """Returns the payload of a notification: PARTITION:END for each partition that has grown."""
    text = " ".join(f"{partition}:{end}" for partition, end in ends.items())
    return text if len(text) < 8_000 else ""  # PostgreSQL's limit; an empty text means all partitions


def grown_ends(text: str) -> dict[int, int]:
    """Reads such a payload. Returns an empty dict for one that is empty, or was sent by somebody else."""
    try:
        return {int(number): int(end) for number, _, end in (part.partition(":") for part in text.split())}
    except ValueError:
        return {}


def _is_unknown(error: Exception) -> bool:
    state = error.sqlstate if isinstance(error, psycopg.Error) else None
    return state is None or state.startswith(_UNKNOWN)


def _is_cut(error: Exception) -> bool:
    if not isinstance(error, psycopg.Error):
        return False
    if error.sqlstate is None:  # the connection has ended without a message from the server
        return isinstance(error, psycopg.OperationalError)
    return error.sqlstate.startswith(_CUT)
