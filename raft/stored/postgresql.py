"""The list of rows in which nodes without disks (*containers*) order their commands for the *ledger*, the
replicated record of tasks, in PostgreSQL. Its tables are in oncekeeper/diskless/ledger_tables.py.

A node sends only statements that commit by themselves, on one connection. So a paused node holds no lock, a
connection pooler may stand in between, and a snapshot needs no further connection. A snapshot is stored in parts,
so an append waits for one part at most. Part 0 is its *head*, which is written last and makes it valid.

The column ``mark`` holds a row's nonce: a random number that tells it from another row with the same number, after
the database was restored. ``standing`` is how far the list was read, and what follows from those rows. The *known
row* is the last one that the caller has read. An *act* is what a row tells the list besides commands, such as "stop
for good". After the database has lost rows, a *recovery* puts the tasks in doubt that may have run in the lost
time.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final

import psycopg

from oncekeeper.dedup.byte_reader import ByteReader
from oncekeeper.errors import LogUnusable
from oncekeeper.host.systems import return_free_memory
from oncekeeper.log.postgresql.address import PostgresAddress
from oncekeeper.log.postgresql.connection import Connection
from oncekeeper.log.postgresql.loop_connection import LoopConnection
from oncekeeper.log.postgresql.origin import WENT_BACK
from oncekeeper.log.postgresql.server_connection import ORPHAN_LOCK_MS
from oncekeeper.raft.consensus.base import StateMachine
from oncekeeper.raft.messages import INDEX_MAX, TOKEN_END
from oncekeeper.raft.stored.rows import (
    Act,
    ListState,
    ListUnusable,
    Row,
    RowBody,
    SnapshotHead,
    decode,
    encode,
)
from oncekeeper.raft.stored.store import Load, NewRows, RowLost, RowTrimmed, StoreAway

TOPIC: Final = "ledger"
"""The first word of a notification about a new row. Other notifications use the same channel."""
PART_BYTES: Final = 512 * 1024
ROWS_KEPT_MS: Final = 120_000
"""Rows that a snapshot covers are kept for at least so long. So a node that was paused for less than this needs no
snapshot."""
TRIM_ROWS: Final = 5_000
"""How many old rows one statement deletes at most."""
_TRIMMED: Final = -1
"""The database's last result row has the number of the list's last row. It has this number instead if the known row
was deleted as too old. Any other negative number means that the database has lost that row."""

# An append waits for a lock. Behind a pooler the session has no ``lock_timeout``, so the server's process for a
# killed container could wait for ever. The CASE sets one for this statement, and then yields the nonce.
_EXCHANGE = (
    "SELECT * FROM {}.ledger_exchange(?::bigint, ?::bigint,"
    f" CASE WHEN set_config('lock_timeout', '{ORPHAN_LOCK_MS}', true) <> '' THEN ?::bigint END, ?::bytea)"
)
_HEAD = "SELECT body FROM {}.ledger_snapshots WHERE part = 0 ORDER BY number DESC LIMIT 1"
_PART = "SELECT body FROM {}.ledger_snapshots WHERE (number, mark, part) = (?, ?, ?)"
# The database may be restored to an earlier state between two parts. So a part is stored only if the snapshot's
# last row and the part before it (?4; 0: none) are still there.
_PUT_PART = (
    "INSERT INTO {0}.ledger_snapshots SELECT number, mark, ?3, ?5 FROM {0}.ledger_rows"
    " WHERE number = ?1 AND mark = ?2"
    " AND (?4 = 0 OR EXISTS (SELECT FROM {0}.ledger_snapshots WHERE (number, mark, part) = (?1, ?2, ?4)))"
    " ON CONFLICT DO NOTHING"
)
# The snapshot before the newest stays, too, because a container that starts may be reading it. This is its number.
_KEPT = "(SELECT number FROM {0}.ledger_snapshots WHERE part = 0 ORDER BY number DESC OFFSET 1 LIMIT 1)"
_TRIM_SNAPSHOTS = (
    "DELETE FROM {0}.ledger_snapshots WHERE (number, mark, part) IN (SELECT number, mark, part"
    f" FROM {{0}}.ledger_snapshots WHERE number < {_KEPT} ORDER BY number, mark, part LIMIT 16) RETURNING 1"
)
_TRIM_ROWS = (
    "WITH gone AS (DELETE FROM {0}.ledger_rows WHERE number <= (SELECT max(number) FROM ("
    f"SELECT number, at_ms FROM {{0}}.ledger_rows WHERE number < {_KEPT} ORDER BY number LIMIT {TRIM_ROWS}"
    ") oldest WHERE at_ms < ?) RETURNING 1) SELECT 1 FROM gone LIMIT 1"
)

Rows = list[tuple[Any, ...]]


class PostgresRows:
    """A RowStore (raft/stored/store.py) in PostgreSQL."""

    def __init__(self, address: PostgresAddress) -> None:
        self._address = address
        self._schema = f'"{address.schema}"'
        """The schema's name, quoted for SQL."""
        self._connection: Connection | None = None
        """None while there is no connection."""
        self._link: LoopConnection | None = None
        """Sends statements on ``_connection`` without blocking the event loop."""
        self.last_number = f"(SELECT max(number) FROM {self._schema}.ledger_rows)"
        """An SQL expression for the number of the last row. A node polls it where notifications do not arrive."""

    async def connect(self) -> None:
        if self._link is None:
            self._connection = await asyncio.to_thread(self._connect)
            self._link = LoopConnection(self._connection, lambda payload: None, lambda reason: self.close())

    def _connect(self) -> Connection:
        try:
            connection = Connection(self._address, "ledger")
            connection.prepare_all()
        except psycopg.Error as error:
            raise StoreAway(f"{self._address}: {' '.join(str(error).split())}") from error
        return connection

    def close(self) -> None:
        if self._link is not None and self._connection is not None:
            self._link.release("the connection was closed")
            self._connection.raw.close()
        self._link = self._connection = None

    async def _ask(self, statement: str, *values: object) -> Rows:
        if self._link is None:
            raise StoreAway(f"{self._address}: the connection has ended")
        try:
            return await self._link.rows(statement.format(self._schema), values)
        except LogUnusable as error:
            raise StoreAway(f"{self._address}: {error}") from error

    async def exchange(self, known: ListState | None, nonce: int, body: bytes | None) -> NewRows:
        place = (None, None) if known is None else (known.number, known.nonce)
        try:
            return _page(await self._ask(_EXCHANGE, *place, nonce, body), body or b"")
        except RowLost:
            if known is not None:
                # Note in the database that it went back, so that the recovery need not doubt the tasks that are
                # submitted from now on (oncekeeper/log/postgresql/origin.py). The note fails if the restored tables
                # are of their first version, which has no place for it. That does no harm: the recovery then doubts
                # more tasks.
                with suppress(StoreAway):
                    await self._ask(WENT_BACK, known.origin)
            raise

    def announce(self, number: int) -> None:
        # A statement of its own. PostgreSQL commits the transactions that notify one at a time, so an append that
        # notified would make all others wait for its disk write.
        if self._link is not None:
            values = self._address.schema, f"{TOPIC} {number}"
            self._link.ask("SELECT pg_notify(?, ?)", values, lambda rows: None, lambda reason: None)

    async def read_snapshot(self, load: Load) -> tuple[SnapshotHead, Callable[[], None]] | None:
        if not (found := await self._ask(_HEAD)):
            return None
        head = decode(found[0][0], SnapshotHead)
        state = _reader(head, [await self._ask(_PART, *key) for key in _keys(head)])
        become = await asyncio.to_thread(load, state)
        del state
        await asyncio.to_thread(return_free_memory)
        return head, become

    async def write_snapshot(self, standing: ListState, pieces: Iterable[bytes]) -> int:
        parts = _parts(pieces)
        key = (standing.number, standing.nonce)
        count = 0
        size = 0
        while part := await asyncio.to_thread(lambda: next(parts, b"")):
            await self._ask(_PUT_PART, *key, count + 1, count, part)
            count += 1
            size += len(part)
        await self._ask(_PUT_PART, *key, 0, count, encode(SnapshotHead(standing, size)))
        while await self._ask(_TRIM_SNAPSHOTS) or await self._ask(_TRIM_ROWS, standing.at_ms - ROWS_KEPT_MS):
            pass
        await asyncio.to_thread(return_free_memory)
        return size


def _page(found: Rows, own: bytes) -> NewRows:
    """Turns the result of ``_EXCHANGE`` into rows. The database does not send our own row's body back, so ``own``
    fills it in."""
    if (last := found.pop()[0]) < 0:
        raise RowTrimmed if last == _TRIMMED else RowLost
    return NewRows(
        [Row(number, nonce, at_ms, origin, body or own) for number, nonce, at_ms, origin, body in found], last
    )


def _parts(pieces: Iterable[bytes]) -> Iterator[bytes]:
    gathered = bytearray()
    for piece in pieces:
        gathered += piece
        while len(gathered) >= PART_BYTES:
            yield bytes(gathered[:PART_BYTES])
            del gathered[:PART_BYTES]
    yield bytes(gathered)


def _keys(head: SnapshotHead) -> list[tuple[int, int, int]]:
    return [(head.standing.number, head.standing.nonce, at + 1) for at in range(-(-head.size // PART_BYTES))]


def _reader(head: SnapshotHead, found: Sequence[Rows]) -> ByteReader:
    """Frees each part when it was read, so that a snapshot and its state are not in memory side by side."""
    if not all(found):
        raise StoreAway("a part of the ledger's snapshot was deleted while it was read")
    parts = dict(enumerate(memoryview(rows[0][0]) for rows in found))

    def read(at: int, size: int) -> bytes:
        starts = range(at - at % PART_BYTES, at + size, PART_BYTES)
        return b"".join(
            parts[start // PART_BYTES][max(0, at - start) : at + size - start] for start in starts
        )

    def passed(at: int) -> None:
        while parts and (first := next(iter(parts))) < at // PART_BYTES:
            del parts[first]

    return ByteReader(read, head.size, passed)


# --- for the command line, which runs no replica. These raise psycopg.Error -------------------------------------


def _ask(connection: Connection, statement: str, *values: object) -> Rows:
    return connection.execute(statement.format(f'"{connection.schema}"'), values).fetchall()


def append_act(connection: Connection, act: Act) -> None:
    with connection.transaction():
        _ask(connection, _EXCHANGE, None, None, secrets.randbelow(INDEX_MAX) + 1, encode(RowBody(act=act)))


def seal(connection: Connection) -> None:
    """Stops all containers for good: no later command counts. Raises ListUnusable."""
    append_act(connection, Act.SEAL)
    if not read_standing(connection).is_sealed:
        raise ListUnusable(
            "the database was restored or moved: first let `oncekeeper run` recover the cluster"
        )


def load_ledger(connection: Connection, ledger: StateMachine) -> int:
    """Brings an empty ledger to the end of the list. Returns the index of its last command."""
    return read_standing(connection, ledger).index


def read_standing(connection: Connection, machine: StateMachine | None = None) -> ListState:
    """Reads the list to its end. With ``machine``, an empty ledger, it also applies the snapshot and the rows."""
    standing = ListState()
    if found := _ask(connection, _HEAD):
        head = decode(found[0][0], SnapshotHead)
        standing = head.standing
        if machine is not None:
            machine.load(_reader(head, [_ask(connection, _PART, *key) for key in _keys(head)]))()
    while rows := _page(_ask(connection, _EXCHANGE, standing.number, standing.nonce, 0, None), b"").rows:
        for row in rows:
            body = decode(row.body, RowBody)
            for command in body.commands if standing.take(row, body) else ():
                standing.index += 1
                if machine is not None:
                    machine.apply(standing.index, command[TOKEN_END:])
    return standing
