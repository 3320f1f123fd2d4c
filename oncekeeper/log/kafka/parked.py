"""Parked tasks on Kafka: dead letters, and tasks in doubt that wait for a person, in two compacted topics.

- A record's key is ``kind/id/digest of the content``, its value is the task's message, and its headers have the
  rest. So a task can be parked again with other content, and a tombstone deletes exactly the content that was read.
- If an id has several records without a tombstone, the newest one counts. Parking a task again writes tombstones
  for the older records. Dropping a task first writes tombstones for the older records, and then its own. So an old
  record never becomes valid again. This does not depend on how far Kafka has compacted the topic, so each process
  finds the same tasks.
- Kafka cannot search its topics. So each process copies them into a temporary SQLite database. Before each question
  it reads up to the ends of the topics.
- The place of a parked task is the offset of its record plus one.
- With encryption, the topics and the database have sealed tasks (oncekeeper/log/sealed_parking.py).
"""

from __future__ import annotations

import hashlib
import sqlite3
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import msgspec
from attrs import define, field
from confluent_kafka import Message

from oncekeeper.dedup.ids import Ids, id_text, parse_id
from oncekeeper.encryption.keyring import KeyRing
from oncekeeper.errors import InvalidTask, LogUnusable
from oncekeeper.log.kafka.admin import Admin
from oncekeeper.log.kafka.marks import RecordMark, mark_of
from oncekeeper.log.kafka.reader import Passed, Reader
from oncekeeper.log.kafka.sender import Sender, nothing_sent
from oncekeeper.log.kafka.topic_rules import Topic, index_is_too_old
from oncekeeper.log.port import PAGE_BYTES, ParkedTask
from oncekeeper.log.sealed_parking import open_parked, seal_parked, show_parked
from oncekeeper.message.times import wall_ms
from oncekeeper.message.wire import decode_task
from oncekeeper.text.cutting import cut_bytes

_RECORDS = 2000
_BYTES = 8 << 20
_RECORD_BYTES = 1024  # room for headers, key, and what Kafka adds
_REASON_BYTES_MAX = 16_384

_SCHEMA = """
CREATE TABLE alive (
    kind TEXT NOT NULL, offset INTEGER NOT NULL, id NOT NULL, key BLOB NOT NULL,
    message BLOB NOT NULL, reason TEXT NOT NULL, at_ms INTEGER NOT NULL,
    PRIMARY KEY (kind, offset)
) WITHOUT ROWID;
CREATE UNIQUE INDEX alive_key ON alive (kind, key);
CREATE INDEX alive_id ON alive (id, kind, offset);
"""
_YOUNGEST = (
    " AND NOT EXISTS (SELECT 1 FROM alive o WHERE o.id = a.id AND o.kind = a.kind AND o.offset > a.offset)"
)


@define(eq=False, slots=False)
class ParkedTopics:
    _topics: dict[str, Topic]
    _admin: Admin
    _reader: Callable[[], Reader]
    _sender: Sender
    _ring: KeyRing

    _database: sqlite3.Connection | None = field(default=None, init=False)
    _next: dict[str, int] = field(factory=dict, init=False)
    """The offset after the last record of each kind that the database has."""
    _marks: dict[str, RecordMark] = field(factory=dict, init=False)
    """The mark of that last record, for each kind."""
    _seen_ms = 0
    """When the database last had everything."""

    def close(self) -> None:
        if self._database is not None:
            self._database.close()
            self._database = None

    # --- writing ------------------------------------------------------------------------------------------------

    def put(self, tasks: Sequence[ParkedTask]) -> None:
        if not tasks:
            return
        tasks = seal_parked(self._ring, [self._fitting(task) for task in tasks])
        with nothing_sent():
            replaced = self._with_index(lambda database: _others(database, tasks))
        # Write the new records first, and then the tombstones. After a crash in between, the older records are
        # still there, but the newer ones count.
        self._send(self._records(tasks) + self._tombstones(replaced))

    def _records(self, tasks: Sequence[ParkedTask]) -> list[dict[str, Any]]:
        return [record_of(self._topics[task.kind].name, task, 0) for task in tasks]

    def drop(self, tasks: Sequence[ParkedTask]) -> None:
        if not tasks:
            return
        with nothing_sent():
            dropped = self._with_index(lambda database: _dropped(database, tasks, self._ring))
        self._send(self._tombstones(dropped))

    def _tombstones(self, keys: Iterable[tuple[str, bytes]]) -> list[dict[str, Any]]:
        return [
            {"topic": self._topics[kind].name, "partition": 0, "key": key, "value": None}
            for kind, key in keys
        ]

    def _send(self, records: Sequence[dict[str, Any]]) -> None:
        self._sender.send_each(records, self._message_bytes_max)

    @property
    def _message_bytes_max(self) -> int:
        return min(topic.message_bytes_max for topic in self._topics.values())

    def _fitting(self, task: ParkedTask) -> ParkedTask:
        """Shortens a record that cannot be decoded and is too long for Kafka, because it would stop its partition
        for ever. A valid task is never shortened: if the brokers refuse it, it waits until a person has raised
        their limit."""
        if task.kind not in self._topics:
            raise ValueError(f"kind={task.kind!r} must be one of {', '.join(self._topics)}")
        reason = task.reason.encode(errors="replace")
        if len(reason) > _REASON_BYTES_MAX:
            task = msgspec.structs.replace(task, reason=cut_bytes(reason, _REASON_BYTES_MAX))
        room = self._message_bytes_max - _RECORD_BYTES - len(task.reason.encode(errors="replace")) - 100
        if len(task.message) > room and not _is_task(task.message):
            said = f"{task.reason} (the first {room} of its {len(task.message)} bytes are kept)"
            task = msgspec.structs.replace(task, message=task.message[:room], reason=said)
        return task

    # --- questions ----------------------------------------------------------------------------------------------

    def page(
        self, kind: str, after: int, limit: int, backwards: bool = False
    ) -> list[tuple[int, ParkedTask]]:
        which, order = ("offset < ? - 1", "DESC") if backwards else ("offset >= ?", "")

        def ask(database: sqlite3.Connection) -> list[tuple[int, ParkedTask]]:
            rows = database.execute(
                "SELECT offset + 1, kind, id, message, reason, at_ms FROM alive a"
                f" WHERE kind = ? AND {which}{_YOUNGEST} ORDER BY offset {order} LIMIT ?",
                (kind, after, limit),
            )
            page = []
            size = 0
            for row in rows:
                page.append((row[0], show_parked(self._ring, ParkedTask(*row[1:]))))
                if (size := size + len(row[3])) >= PAGE_BYTES:
                    break
            rows.close()
            return page

        return self._with_index(ask)

    def find(self, ids: Ids) -> list[ParkedTask]:
        rest = f"{_YOUNGEST} ORDER BY id, kind, offset"
        columns = "SELECT kind, id, message, reason, at_ms FROM alive a WHERE id"

        def ask(database: sqlite3.Connection) -> list[ParkedTask]:
            rows: list[tuple[Any, ...]] = []
            for start, count in ids.runs:
                rows += database.execute(f"{columns} BETWEEN ? AND ?{rest}", (start, start + count - 1))
            for key in ids.keys:
                rows += database.execute(f"{columns} = ?{rest}", (key,))
            return [open_parked(self._ring, ParkedTask(*row)) for row in rows]

        return self._with_index(ask)

    # --- the index ----------------------------------------------------------------------------------------------

    def _with_index[T](self, ask: Callable[[sqlite3.Connection], T]) -> T:
        """Runs ``ask`` on the database, after it has everything that is in the topics now."""
        try:
            now_ms = wall_ms()
            if any(index_is_too_old(topic, self._seen_ms, now_ms) for topic in self._topics.values()):
                self.close()
            ends = self._admin.ends((topic.name, 0) for topic in self._topics.values())
            if any(self._has_lost(kind, ends[topic.name, 0]) for kind, topic in self._topics.items()):
                self.close()
            database = self._database or self._open()
            for kind, topic in self._topics.items():
                self._catch_up(database, kind, topic.name, ends[topic.name, 0])
            self._seen_ms = now_ms
            return ask(database)
        except sqlite3.Error as error:
            self.close()
            raise LogUnusable(f"the index of parked tasks: {error}") from error

    def _has_lost(self, kind: str, end: int) -> bool:
        read = self._next.get(kind, 0)
        last = self._marks.get(kind)
        return read not in (0, end) and self._reader().has_lost(self._topics[kind].name, read, last, end)

    def _open(self) -> sqlite3.Connection:
        # With an empty name SQLite keeps the database in memory, and moves it to a temporary file if it grows.
        self._database = sqlite3.connect("", isolation_level=None, check_same_thread=False)
        self._database.execute("PRAGMA journal_mode = MEMORY")
        self._database.executescript(_SCHEMA)
        self._next = dict.fromkeys(self._topics, 0)
        self._marks = {}
        return self._database

    def _catch_up(self, database: sqlite3.Connection, kind: str, topic: str, end: int) -> None:
        low = None
        while self._next[kind] < end:
            if low is None:
                low = self._admin.lows([(topic, 0)])[topic, 0]
            try:
                records, after = self._reader().read(topic, 0, max(self._next[kind], low), _RECORDS, _BYTES)
            except Passed:
                low = None
                continue
            if after == self._next[kind]:
                return
            with database:  # commits, or rolls back if there is an error
                database.execute("BEGIN")
                _take_in(database, kind, low, records)
            self._next[kind] = after
            if records:
                self._marks[kind] = mark_of(records[-1])


def _is_task(message: bytes) -> bool:
    try:
        decode_task(message)
    except InvalidTask:
        return False
    return True


def key_of(task: ParkedTask) -> bytes:
    digest = hashlib.blake2b(digest_size=16, person=b"oncekeeper-aside")
    reason = task.reason.encode(errors="replace")
    digest.update(b"%d %d " % (task.at_ms, len(reason)))
    digest.update(reason)
    digest.update(task.message)
    return f"{task.kind}/{id_text(task.id)}/{digest.hexdigest()}".encode()


def record_of(topic: str, task: ParkedTask, partition: int) -> dict[str, Any]:
    headers = [
        ("reason", task.reason.encode(errors="replace")),
        ("at_ms", str(task.at_ms).encode()),
        ("id", id_text(task.id).encode()),
    ]
    return {
        "topic": topic,
        "partition": partition,
        "key": key_of(task),
        "value": task.message,
        "headers": headers,
    }


def parked_of(kind: str, record: Message) -> ParkedTask | None:
    """Returns None for a record that was not written by Oncekeeper."""
    headers: Any = record.headers() or []
    found = {name: value for name, value in headers if isinstance(value, bytes)}
    try:
        task_id = parse_id(found["id"].decode())
        reason = found["reason"].decode()
        return ParkedTask(kind, task_id, bytes(record.value() or b""), reason, int(found["at_ms"]))
    except KeyError, ValueError:
        return None


def _take_in(database: sqlite3.Connection, kind: str, low: int, records: Sequence[Message]) -> None:
    database.execute("DELETE FROM alive WHERE kind = ? AND offset < ?", (kind, low))
    for record in records:
        key = record.key()
        if key is None:
            continue
        database.execute("DELETE FROM alive WHERE kind = ? AND key = ?", (kind, key))
        task = parked_of(kind, record) if record.value() is not None else None
        if task is not None:
            row = (kind, record.offset(), task.id, key, task.message, task.reason, task.at_ms)
            database.execute("INSERT INTO alive VALUES (?, ?, ?, ?, ?, ?, ?)", row)


def _others(database: sqlite3.Connection, tasks: Sequence[ParkedTask]) -> list[tuple[str, bytes]]:
    """Returns the keys of these tasks' other records that have no tombstone yet."""
    new = {(task.kind, key_of(task)) for task in tasks}
    query = "SELECT kind, key FROM alive WHERE id = ? AND kind = ?"
    found = dict.fromkeys(row for task in tasks for row in database.execute(query, (task.id, task.kind)))
    return [row for row in found if row not in new]


def _dropped(
    database: sqlite3.Connection, tasks: Sequence[ParkedTask], ring: KeyRing
) -> list[tuple[str, bytes]]:
    """Returns the keys that need a tombstone to drop these tasks: first those of older records, and then those of
    the tasks themselves."""
    found: list[tuple[str, bytes]] = []
    for task in tasks:
        older: list[tuple[str, bytes]] = []
        for key, *row in database.execute(
            "SELECT key, kind, id, message, reason, at_ms FROM alive WHERE id = ? AND kind = ? ORDER BY offset",
            (task.id, task.kind),
        ):
            older.append((task.kind, key))
            if key == key_of(task) or show_parked(ring, ParkedTask(*row)) == task:
                found += older
                older = []
    return found
