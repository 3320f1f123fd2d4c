"""A copy in SQLite of the records of results or histories, in which they can be found by id (kept_topic.py).

For each partition it has the records from one offset to another. A copy that begins later than the partition keeps
its tombstones, because they may delete records of the copy before it. With encryption, the records stay sealed.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from confluent_kafka import Message

from oncekeeper.dedup.ids import TaskId, parse_id
from oncekeeper.errors import LogUnusable
from oncekeeper.log.kafka.admin import Admin
from oncekeeper.log.kafka.marks import RecordMark, mark_of
from oncekeeper.log.kafka.parked import parked_of
from oncekeeper.log.kafka.reader import Passed, Reader
from oncekeeper.log.kafka.topic_rules import Topic, index_is_too_old

FORMAT = 1
_OFFSET_BITS = 50
_SCHEMA = """
CREATE TABLE IF NOT EXISTS records (
    place INTEGER PRIMARY KEY, id NOT NULL, digest BLOB NOT NULL, at_ms INTEGER, reason TEXT, message BLOB
);
CREATE UNIQUE INDEX IF NOT EXISTS records_id ON records (id, digest);
CREATE INDEX IF NOT EXISTS records_age ON records (at_ms);
CREATE TABLE IF NOT EXISTS spans (
    part INTEGER PRIMARY KEY, source TEXT NOT NULL, start INTEGER NOT NULL, next INTEGER NOT NULL,
    mark_offset INTEGER, mark_checksum INTEGER, seen_ms INTEGER NOT NULL
);
"""

Question = tuple[str, Sequence[object]]
"""What follows WHERE in a query of the table ``records``, and its values."""


class IndexedRecord(NamedTuple):
    place: int
    """Its partition and offset. Places of one partition are in the order of their offsets."""
    id: TaskId
    digest: bytes
    """The last part of its key."""
    at_ms: int
    reason: str
    message: bytes

    @property
    def partition(self) -> int:
        return self.place >> _OFFSET_BITS

    @property
    def offset(self) -> int:
        return self.place & ((1 << _OFFSET_BITS) - 1)


class CopiedSpan(NamedTuple):
    """The offsets of one partition that a copy has."""

    start: int = 0
    next: int = 0
    mark: RecordMark | None = None
    """Of the last record before ``next``."""
    seen_ms: int = 0
    """When the copy last had all that the partition had, or when it was begun."""


def index_file(directory: Path, topic: str) -> Path:
    """Returns where a node keeps its index of ``PREFIX.result`` or ``PREFIX.run``."""
    return directory / f"{topic.rpartition('.')[2]}s-{FORMAT}.db"


def damage_note(file: Path) -> Path:
    """A reader makes this file if the index is damaged. The node then builds a new one."""
    return file.with_suffix(".damaged")


def note_damage(file: Path) -> None:
    with suppress(OSError):  # then readers go on without the index
        damage_note(file).touch()


def is_damage(error: sqlite3.Error) -> bool:
    return getattr(error, "sqlite_errorcode", 0) & 0xFF in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)


class RecordIndex:
    """All methods raise sqlite3.Error. Only one thread at a time may use it."""

    def __init__(self, topic: Topic, database: sqlite3.Connection) -> None:
        self.topic = topic
        self._source = f"{topic.name} {topic.id}"
        self._database = database

    @classmethod
    def to_write(cls, topic: Topic, file: Path | None) -> RecordIndex:
        """Without a file, SQLite keeps the copy in memory, and moves it to a temporary file if it grows."""
        database = sqlite3.connect(file or "", isolation_level=None, check_same_thread=False)
        try:
            # With WAL a reader that is suspended holds up nobody.
            database.execute(f"PRAGMA journal_mode = {'WAL' if file else 'MEMORY'}")
            database.execute("PRAGMA synchronous = NORMAL")
            database.executescript(_SCHEMA)
        except sqlite3.Error:
            database.close()
            raise
        return cls(topic, database)

    @classmethod
    def to_read(cls, topic: Topic, file: Path) -> RecordIndex:
        return cls(
            topic, sqlite3.connect(f"{file.absolute().as_uri()}?mode=ro", uri=True, isolation_level=None)
        )

    def close(self) -> None:
        self._database.close()

    @contextmanager
    def transaction(self) -> Iterator[None]:
        with self._database:  # commits, or rolls back if there is an error
            self._database.execute("BEGIN")
            yield

    # --- questions ----------------------------------------------------------------------------------------------

    def spans(self, now_ms: int) -> dict[int, CopiedSpan]:
        """Returns those partitions that can be used: they are of this very topic, and not too old."""
        query = "SELECT part, start, next, mark_offset, mark_checksum, seen_ms FROM spans WHERE source = ?"
        return {
            part: CopiedSpan(start, end, None if offset is None else RecordMark(offset, checksum), seen_ms)
            for part, start, end, offset, checksum, seen_ms in self._database.execute(query, (self._source,))
            if not index_is_too_old(self.topic, seen_ms, now_ms)
        }

    def select(self, questions: Sequence[Question], with_messages: bool) -> list[IndexedRecord]:
        columns = f"place, id, digest, at_ms, reason, {'message' if with_messages else 'zeroblob(0)'}"
        return [
            IndexedRecord(*row)
            for clause, values in questions
            for row in self._database.execute(
                f"SELECT {columns} FROM records WHERE +at_ms IS NOT NULL AND {clause}", values
            )
        ]

    def has_key_of(self, record: IndexedRecord) -> bool:
        """Whether the copy has a record or a tombstone with the same key."""
        query = "SELECT 1 FROM records WHERE id = ? AND digest = ?"
        return self._database.execute(query, (record.id, record.digest)).fetchone() is not None

    # --- changes ------------------------------------------------------------------------------------------------

    def begin_anew(self, partition: int, span: CopiedSpan) -> CopiedSpan:
        """Empties the partition. It goes on where ``span`` ends. Returns its new span."""
        with self.transaction():
            self._delete_below(partition, 1 << _OFFSET_BITS)
            self._put_span(partition, span := span._replace(start=span.next))
        return span

    def forget_below(self, lows: Mapping[int, int]) -> None:
        with self.transaction():
            for partition, low in lows.items():
                self._delete_below(partition, low)

    def put_spans(self, spans: Mapping[int, CopiedSpan]) -> None:
        with self.transaction():
            for partition, span in spans.items():
                self._put_span(partition, span)

    def _delete_below(self, partition: int, offset: int) -> None:
        first = partition << _OFFSET_BITS
        self._database.execute("DELETE FROM records WHERE place >= ? AND place < ?", (first, first + offset))

    def _put_span(self, partition: int, span: CopiedSpan) -> None:
        row = (partition, self._source, span.start, span.next, *(span.mark or (None, None)), span.seen_ms)
        self._database.execute("INSERT OR REPLACE INTO spans VALUES (?, ?, ?, ?, ?, ?, ?)", row)

    def read_on(
        self, spans: dict[int, CopiedSpan], ends: Mapping[int, int], admin: Admin, reader: Reader
    ) -> Iterator[int | None]:
        """Copies the records up to ``ends``, and updates ``spans``. Yields None after each step, and the number of
        each partition that has lost records which were copied. Raises LogUnusable."""
        name = self.topic.name
        yield from (partition for partition, end in ends.items() if spans[partition].next > end)
        behind = {partition for partition, end in ends.items() if spans[partition].next < end}
        lows: dict[tuple[str, int], int] = {}
        while behind:
            # Read the last record again, because only that shows whether it is still there (marks.py).
            starts = {
                (name, each): max(lows.get((name, each), 0), _first_offset(spans[each])) for each in behind
            }
            try:
                for records in reader.scan(starts, {(name, each): ends[each] for each in behind}):
                    lost = self._take_in([each for each in records if each.partition() in behind], spans)
                    behind -= lost
                    yield from lost or [None]
            except Passed as error:
                lows = admin.lows(starts)
                if all(lows[place] <= start for place, start in starts.items()):
                    raise LogUnusable(f"topic {name}: it has lost records while they were read") from error
                continue
            for each in behind:  # compaction may have deleted the last records
                spans[each] = spans[each]._replace(next=max(spans[each].next, ends[each]))
            return

    def _take_in(self, records: Sequence[Message], spans: dict[int, CopiedSpan]) -> set[int]:
        """Returns the partitions whose last record has changed. It takes no records of these."""
        lost: set[int] = set()
        newest: dict[int, Message] = {}
        rows = []
        for record in records:
            partition = record.partition() or 0
            offset = record.offset() or 0
            if offset < spans[partition].next:
                if mark_of(record) != spans[partition].mark:
                    lost.add(partition)
            elif partition not in lost:
                newest[partition] = record
                if (row := _row_of(partition << _OFFSET_BITS | offset, record)) is not None:
                    rows.append(row)
        moved = {
            partition: spans[partition]._replace(next=(record.offset() or 0) + 1, mark=mark_of(record))
            for partition, record in newest.items()
        }
        # A copy of a whole partition needs no tombstones.
        needless = [(row[0],) for row in rows if row[3] is None and not spans[row[0] >> _OFFSET_BITS].start]
        with self.transaction():
            self._database.executemany("INSERT OR REPLACE INTO records VALUES (?, ?, ?, ?, ?, ?)", rows)
            self._database.executemany("DELETE FROM records WHERE place = ?", needless)
            for partition, span in moved.items():
                self._put_span(partition, span)
        spans |= moved
        return lost


def _first_offset(span: CopiedSpan) -> int:
    return span.next if span.mark is None else span.mark.offset


def _row_of(place: int, record: Message) -> tuple[int, TaskId, bytes, int | None, str, bytes] | None:
    """Returns None for a record that was not written by Oncekeeper. A tombstone has no time."""
    try:
        _, text, digest = (record.key() or b"").split(b"/")
        task = None if record.value() is None else parked_of("", record)
        if task is None:
            return place, parse_id(text.decode()), digest, None, "", b""
    except ValueError:
        return None
    return place, task.id, digest, task.at_ms, task.reason, task.message
