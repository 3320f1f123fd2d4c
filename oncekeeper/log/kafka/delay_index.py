"""The index of delayed tasks for Kafka, which cannot search its topics: an SQLite file on each node.

The tasks themselves are in a compacted topic (oncekeeper/log/kafka/delays.py), called the *source* here. A node
writes the topic's records into this file. In the file it finds the tasks that are due, in the order of their due
times, and any task by its id. The table of rows is the same as in the embedded log (oncekeeper/log/delay_table.py).
Another table has the message of each task. delay_index_reads.py has the queries.

``apply`` stores records together with the *position*, in one transaction. The position is the offset of the source
up to which the file has everything. So after a crash the file is as it was at an earlier position, and the node
continues to read from there. For this synchronous=NORMAL is enough. A power cut may lose the last transactions, but
it loses rows and position together, so the node reads these rows from the source again. The file is deleted and
built again if it is damaged, if it belongs to another cluster, or if the topic was deleted and created again,
because that topic has other offsets. The node logs this.

A compacted topic deletes its tombstones after a while (``delete.retention.ms``). An index that was not updated for
longer may have missed one. That index would for ever keep a task that ended long ago. So ``seen_ms`` tells when the
index was last up to date, and an index that is older than half of that time is built again.

Each message has a checksum, because SQLite does not notice if a disk changed a page. The message also repeats the
due time of its row, because a changed due time would start a task early.
"""

from __future__ import annotations

import logging
import os
import sqlite3
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import groupby
from pathlib import Path
from types import MappingProxyType
from typing import Any

import google_crc32c
import msgspec

from oncekeeper.dedup.ids import TaskId
from oncekeeper.errors import LogUnusable
from oncekeeper.log import delay_table as rows_of
from oncekeeper.log import reservations
from oncekeeper.log.delay_port import LogPosition, WaitsFor, gathered, waits_for
from oncekeeper.log.delay_table import SHIFT, Row
from oncekeeper.log.embedded.file import transaction
from oncekeeper.log.kafka.marks import RecordMark
from oncekeeper.log.partitioning import ROW_BYTES_MAX
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.times import wall_ms

_log = logging.getLogger("oncekeeper.kafka")

FORMAT = 4
CACHE_BYTES = 32 << 20
BUSY_S = 5.0

PUT = "put"
MOVE = "move"
END = "end"

_SCHEMA = """
CREATE TABLE meta (name TEXT PRIMARY KEY, value) WITHOUT ROWID;
CREATE TABLE sources (
    source INTEGER PRIMARY KEY,     -- a partition of the topic
    position INTEGER NOT NULL,      -- everything below this offset is in the index
    epoch INTEGER NOT NULL          -- of the leader that gave the last record; -1: it is not known
);
CREATE TABLE seen (
    ms INTEGER NOT NULL             -- when the sources were last at their ends; epoch
);
-- A small number for a queue's partition, whose own may have 53 bits: what "partition" means in the tables below.
CREATE TABLE slots (slot INTEGER PRIMARY KEY, partition INTEGER NOT NULL UNIQUE);
CREATE TABLE messages (
    place INTEGER PRIMARY KEY,      -- slot << 44 | offset
    id NOT NULL,                    -- INTEGER for a range id, BLOB for a keyed id
    id_hash INTEGER NOT NULL,       -- the range id itself, or eight bytes of the keyed id: half the index
    crc INTEGER NOT NULL,           -- CRC32C of id, way and message
    message BLOB NOT NULL
);
CREATE INDEX messages_by_id ON messages (id_hash);
"""
# An index may lack this table, and a release that does not know it may have moved the positions since.
_MARKS = """
CREATE TABLE IF NOT EXISTS marks (
    source INTEGER PRIMARY KEY,
    position INTEGER NOT NULL,      -- of the source, when this row was written
    offset INTEGER NOT NULL,        -- the mark of the last record below it
    checksum INTEGER NOT NULL
)"""
# An index may lack this table, too. It has only the tasks whose own due time is not ``usual_due_ms``.
_OWN_DUES = "CREATE TABLE IF NOT EXISTS own_dues (place INTEGER PRIMARY KEY, due_ms INTEGER NOT NULL)"


class IndexUnusable(LogUnusable):
    """The index could not be read or written, because of a full disk or an I/O error. It is not changed."""


class IndexDamaged(IndexUnusable):
    """The content of the file is wrong. Call ``reset``, and read the source from its beginning."""


class DelayChange(msgspec.Struct, frozen=True, gc=False):
    """A record of the source: a task waits (PUT), waits for another time (MOVE), or waits no longer (END).

    PUT does not change a task that waits already. Tasks that were put or moved together have the same ``head``,
    which is the first of their offsets. Neighbours with the same head form one row.
    """

    kind: str
    partition: int
    offset: int
    id: TaskId
    due_ms: int = 0
    way: int = 0
    head: int = 0
    message: bytes = b""
    own_due_ms: int | None = None
    per: bytes = b""  # the key of the value for which the task needs a reservation


def usual_due_ms(batch: TaskBatch, waits_for_ms: int) -> int:
    """Returns the due time with which tasks were submitted, if their records name none. A task with ``then`` must
    have one."""
    if waits_for(waits_for_ms) is WaitsFor.TIME:
        return waits_for_ms
    return max(1, batch.submitted_ms) if batch.then else 0


class IndexFile:
    """The SQLite connection that the writer and the readers of the index have in common."""

    def __init__(self, file: Path, cache_bytes: int) -> None:
        self.file = file
        self._cache_bytes = cache_bytes
        self._database: sqlite3.Connection | None = None
        self._slots: dict[int, int] = {}

    def _connect(self) -> None:
        self._database = sqlite3.connect(
            f"{self.file.resolve().as_uri()}?mode=rw",
            uri=True,
            isolation_level=None,
            check_same_thread=False,  # several threads may use it, but only one at a time
            timeout=BUSY_S,
        )
        for pragma in (
            "journal_mode = WAL",
            "synchronous = NORMAL",
            f"cache_size = -{self._cache_bytes >> 10}",
            "mmap_size = 0",  # with mmap, an I/O error would kill the process with SIGBUS
            "wal_autocheckpoint = 8192",
            "journal_size_limit = 67108864",
            "cell_size_check = 1",
        ):
            self._database.execute(f"PRAGMA {pragma}")

    def close(self) -> None:
        if self._database is not None:
            self._database.close()
            self._database = None

    @contextmanager
    def _guarded(self) -> Iterator[None]:
        try:
            yield
        except sqlite3.Error as error:
            code = getattr(error, "sqlite_errorcode", 0) & 0xFF
            text = f"{self.file}: {error}"
            if code == sqlite3.SQLITE_FULL:
                raise IndexUnusable(f"{text}: delayed tasks are indexed again when there is room") from error
            # I/O errors and locks may go away. Any other error, such as a missing table or a malformed page, means
            # damage.
            passing = (
                sqlite3.SQLITE_IOERR,
                sqlite3.SQLITE_BUSY,
                sqlite3.SQLITE_CANTOPEN,
                sqlite3.SQLITE_READONLY,
            )
            raise (IndexUnusable if code in passing else IndexDamaged)(text) from error

    def _open_database(self) -> sqlite3.Connection:
        if self._database is None:
            raise IndexUnusable(f"{self.file}: the index is closed")
        return self._database

    def _rows(self, statement: str, values: Sequence[object] = ()) -> list[tuple[Any, ...]]:
        with self._guarded():
            return self._open_database().execute(statement, values).fetchall()


class DelayIndex(IndexFile):
    """Writes the index. Only one thread of one process may do so."""

    def __init__(self, file: Path, cluster_id: str, generation: str, cache_bytes: int = CACHE_BYTES) -> None:
        super().__init__(file, cache_bytes)
        self._meta = {"format": FORMAT, "cluster_id": cluster_id, "generation": generation}

    def open(self) -> None:
        """Opens the file. Raises IndexDamaged if it is not an index, or belongs to another cluster or topic."""
        with self._guarded():
            # Only the owner may read the file, because messages may be confidential. The WAL gets the same
            # permissions.
            try:
                os.close(os.open(self.file, os.O_CREAT | os.O_RDWR, 0o600))
            except OSError as error:
                raise IndexUnusable(f"{self.file}: {error.strerror}") from error
            self._connect()
            if self._rows("SELECT 1 FROM sqlite_master LIMIT 1") == []:
                self._make()
            found = dict(self._rows("SELECT name, value FROM meta"))
            if found != self._meta:
                here = _named(found)
                wanted = _named(self._meta)
                kept = self._keep() if found | {"generation": ""} == self._meta | {"generation": ""} else ""
                raise IndexDamaged(f"{self.file}: it belongs to {here}, not to {wanted}{kept}")
            self._rows(_MARKS)
            self._rows(_OWN_DUES)
            self._slots = dict(self._rows("SELECT partition, slot FROM slots"))

    def _keep(self) -> str:
        """Renames the file instead of deleting it. The topic was created again, so this may be the last copy of the
        tasks that waited in the old one."""
        if not self._rows("SELECT 1 FROM messages LIMIT 1"):
            return ""
        kept = f"{self.file}.lost-{self.seen_ms()}"
        self.close()
        for suffix in ("-wal", "-shm", ""):
            with suppress(FileNotFoundError):
                os.replace(f"{self.file}{suffix}", f"{kept}{suffix}")
        return f"; {kept} has the tasks that waited in the old topic"

    def _make(self) -> None:
        with self._write() as database:
            for statement in (_SCHEMA + rows_of.SCHEMA).split(";\n"):
                database.execute(statement)
            database.executemany("INSERT INTO meta VALUES (?, ?)", list(self._meta.items()))
            database.execute("INSERT INTO seen VALUES (?)", (wall_ms(),))

    def reset(self, why: str) -> None:
        """Deletes the file and creates an empty one. All positions are 0 then."""
        _log.warning("the index of delayed tasks is deleted, and rebuilt from its source: %s", why)
        self.close()
        try:
            for suffix in ("-wal", "-shm", ""):
                Path(f"{self.file}{suffix}").unlink(missing_ok=True)
        except OSError as error:
            raise IndexUnusable(f"{self.file}: it cannot be deleted: {error.strerror}") from error
        self._slots = {}
        self.open()

    @contextmanager
    def _write(self) -> Iterator[sqlite3.Connection]:
        """A transaction, which is stored completely or not at all."""
        database = self._open_database()
        with self._guarded(), transaction(database):
            yield database

    def positions(self) -> dict[int, int]:
        """Returns for each source the offset from which reading continues."""
        return dict(self._rows("SELECT source, position FROM sources"))

    def epochs(self) -> dict[int, int]:
        return dict(self._rows("SELECT source, epoch FROM sources"))

    def marks(self) -> dict[int, RecordMark]:
        """Returns for each source the offset and checksum of the last record that the index has, if they are known.
        If Kafka has another record there now, it has lost records (marks.py)."""
        rows = self._rows("SELECT source, offset, checksum FROM marks JOIN sources USING (source, position)")
        return {source: RecordMark(offset, checksum) for source, offset, checksum in rows}

    def is_of(self, generation: str) -> bool:
        return self._meta["generation"] == generation

    def seen_ms(self) -> int:
        """Returns when the index was last up to date, or when the file was created."""
        ((seen_ms,),) = self._rows("SELECT ms FROM seen")
        return int(seen_ms)

    def apply(
        self,
        found: Mapping[int, tuple[Sequence[DelayChange], int]],
        seen_ms: int = 0,
        epochs: Mapping[int, int] = MappingProxyType({}),
        marks: Mapping[int, RecordMark] = MappingProxyType({}),
    ) -> None:
        """Stores new records. ``found`` has for each source its records in order, and the offset up to which it was
        read.

        ``seen_ms``: the present time, if all sources were read to their ends. ``epochs``: the epochs of the leaders
        that sent the records. ``marks``: the marks of the last records (marks.py)."""
        slots = dict(self._slots)
        now_ms = wall_ms()
        with self._write() as database:
            for source, (changes, position) in found.items():
                for kind, some in groupby(changes, key=lambda change: change.kind):
                    _apply(database, slots, kind, list(some), now_ms)
                database.execute(
                    "INSERT INTO sources VALUES (?, ?, ?) ON CONFLICT (source) DO UPDATE"
                    " SET position = excluded.position, epoch = max(epoch, excluded.epoch)",
                    (source, position, epochs.get(source, -1)),
                )
                if source in marks:
                    database.execute(
                        "REPLACE INTO marks VALUES (?, ?, ?, ?)", (source, position, *marks[source])
                    )
            if seen_ms:
                database.execute("UPDATE seen SET ms = ?", (seen_ms,))
        self._slots = slots

    def draw_near(self) -> bool:
        """Upkeep: moves some rows that are due in the next days into the index by due time. Returns whether there
        may be more."""
        now_ms = wall_ms()
        for slot in rows_of.to_draw(self._rows, self._slots.values(), now_ms)[:1]:
            with self._write() as database:
                rows_of.draw_near(database, slot, now_ms)
            return True
        return False


def _apply(
    database: sqlite3.Connection, slots: dict[int, int], kind: str, changes: list[DelayChange], now_ms: int
) -> None:
    """Applies changes of the same kind, in order."""
    at = {
        (_slot_for(database, slots, change.partition), change.offset): change for change in reversed(changes)
    }
    if kind == MOVE:  # of several moves of a task the last one counts; of several puts the first
        at |= {(slots[change.partition], change.offset): change for change in changes}
    placed = sorted(at.items(), key=lambda item: item[0])
    if kind == PUT:
        rows = rows_of.not_standing(database, _gather(placed))
    else:
        places = gathered(LogPosition(slot, offset) for (slot, offset), _ in placed)
        rows_of.carve(database, places, now_ms)
        gone = [(slot << SHIFT | offset,) for (slot, offset), _ in placed]
        if database.execute("SELECT 1 FROM own_dues LIMIT 1").fetchall():
            database.executemany("DELETE FROM own_dues WHERE place = ?", gone)
        if kind == END:
            reservations.release(database, places)
            database.executemany("DELETE FROM messages WHERE place = ?", gone)
            return
        # Take the row from the move itself, because compaction may have deleted the task's earlier records.
        rows = _gather(placed)
    rows_of.insert(database, rows, now_ms)
    reservations.reserve(database, [(*place, new.per) for place, new in placed if new.per])
    database.executemany(
        f"INSERT OR {'IGNORE' if kind == PUT else 'REPLACE'} INTO messages VALUES (?, ?, ?, ?, ?)",
        [
            (slot << SHIFT | offset, new.id, id_hash(new.id), _crc(new), new.message)
            for (slot, offset), new in placed
        ],
    )
    database.executemany(
        "INSERT OR IGNORE INTO own_dues VALUES (?, ?)",
        [(slot << SHIFT | at, new.own_due_ms) for (slot, at), new in placed if new.own_due_ms is not None],
    )


def _gather(placed: Sequence[tuple[tuple[int, int], DelayChange]]) -> list[Row]:
    """Joins neighbours with the same head and due time to rows of the table ``delayed``. ``placed`` must be
    sorted."""
    rows: list[Row] = []
    end = head = size = -1
    for (slot, offset), change in placed:
        place = slot << SHIFT | offset
        size += len(change.message)  # a row is fetched as a whole
        is_next = rows and place == end and size <= ROW_BYTES_MAX
        if is_next and (change.head, change.due_ms, change.way) == (head, *rows[-1][3:]):
            rows[-1] = (rows[-1][0], rows[-1][1] + 1, *rows[-1][2:])
        else:
            rows.append((place, 1, slot, change.due_ms, change.way))
            size = len(change.message)
        end = place + 1
        head = change.head
    return rows


def _slot_for(database: sqlite3.Connection, slots: dict[int, int], partition: int) -> int:
    slot = slots.get(partition)
    if slot is None:
        slot = slots[partition] = len(slots)
        database.execute("INSERT INTO slots VALUES (?, ?)", (slot, partition))
    return slot


def _named(meta: Mapping[str, object]) -> str:
    return ", ".join(f"{name}={value}" for name, value in sorted(meta.items()))


def id_hash(task_id: TaskId) -> int:
    """Returns the number under which the table ``messages`` indexes a task."""
    return task_id if isinstance(task_id, int) else int.from_bytes(task_id[:8], "big", signed=True)


def _crc(change: DelayChange) -> int:
    return message_checksum(change.id, change.way, change.message)


def message_checksum(task_id: TaskId, way: int, message: bytes) -> int:
    head = b"%d %b" % (way, task_id if isinstance(task_id, bytes) else b"%d" % task_id)
    return int(google_crc32c.extend(google_crc32c.value(head), message))
