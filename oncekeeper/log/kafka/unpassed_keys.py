"""Finds an earlier submit of a key in another partition of its topic.

A key usually has one partition, whose owner sees all its submits in order. But a task with ``per`` goes to the
partition of its value, and other producers choose as they like. The first submit may then wait, unread, behind
another node's backlog. So a node that meets such tasks also reads the other partitions, above their committed
positions, and notes the keys in a temporary file. A task below these positions is in the store of delayed tasks, or
the ledger knows it.

Between partitions, the timestamps of the records decide. The partition with the earliest one wins, so the owners of
two partitions never both give way.
"""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby

from attrs import define, field
from confluent_kafka import Message

from oncekeeper.dedup.ids import TaskId
from oncekeeper.encryption.keyring import KeyRing, is_sealed
from oncekeeper.errors import LogUnusable
from oncekeeper.log.delay_table import OFFSETS, SHIFT
from oncekeeper.log.items import NotFinished
from oncekeeper.log.kafka.admin import Admin, Place
from oncekeeper.log.kafka.names import Names
from oncekeeper.log.kafka.reader import Passed, Reader
from oncekeeper.log.kafka.records import items
from oncekeeper.log.port import Fetched
from oncekeeper.message.envelope import ENQUEUED, TaskBatch

PASSED_S = 2.0
"""How often the keys below the committed positions are deleted."""
_IDS = 500  # how many ids one statement looks up
_READ_RECORDS = 500
_READ_BYTES = 1 << 20
_SCHEMA = """
CREATE TABLE keys (
    place INTEGER PRIMARY KEY,      -- Kafka's partition << 44 | offset
    id BLOB NOT NULL,
    stored_ms INTEGER NOT NULL
);
CREATE INDEX keys_by_id ON keys (id);
"""


@define(eq=False, slots=False)
class UnpassedKeys:
    """The keys of one queue's topic. Only one thread at a time may use it.

    ``starts`` returns for each partition the offset below which all tasks are passed."""

    _topic: str
    _names: Names
    _admin: Admin
    _reader: Callable[[], Reader]
    _starts: Callable[[str], dict[Place, int]]
    _ring: KeyRing

    _database: sqlite3.Connection | None = field(default=None, init=False)
    _read_to: dict[Place, int] = field(factory=dict, init=False)
    _passed_s: float = field(default=0.0, init=False)
    _current_s: float = field(default=0.0, init=False)
    """The file has all that was stored before this time."""
    _goal: tuple[float, dict[Place, int]] | None = field(default=None, init=False)
    """While a reading has paused: when it began, and the ends at that time."""

    def close(self) -> None:
        if self._database is not None:
            self._database.close()
        self._database = None
        self._read_to = {}
        self._goal = None
        self._passed_s = self._current_s = 0.0

    def earlier(self, partition: int, ids: Sequence[bytes], read_s: float) -> dict[TaskId, TaskBatch]:
        """Returns the first submits of those keys of a partition that another partition had first. ``read_s``: when
        the keys were read, by ``time.monotonic``. Raises LogUnusable and NotFinished."""
        try:
            if self._database is None:
                self._database = sqlite3.connect("", check_same_thread=False)
                self._database.executescript(_SCHEMA)
            if self._current_s <= read_s and self._goal is not None:
                self._catch_up(self._database, *self._goal)
            if self._current_s <= read_s:
                self._catch_up(self._database, *self._begin(self._database))
            return self._fetch(sorted(_firsts_elsewhere(self._database, partition, ids)))
        except (sqlite3.Error, Passed) as error:
            self.close()
            raise LogUnusable(f"the keys of {self._topic} must be read again: {error}") from error

    def _begin(self, database: sqlite3.Connection) -> tuple[float, dict[Place, int]]:
        began_s = time.monotonic()
        if not self._read_to or began_s > self._passed_s + PASSED_S:
            for place, start in self._starts(self._topic).items():
                low = place[1] << SHIFT
                database.execute("DELETE FROM keys WHERE place >= ? AND place < ?", (low, low | start))
                self._read_to[place] = max(start, self._read_to.get(place, 0))
            self._passed_s = began_s
        ends = self._admin.ends(self._read_to)
        if any(at > ends[place] for place, at in self._read_to.items()):
            raise Passed("it has lost records")
        return began_s, ends

    def _catch_up(self, database: sqlite3.Connection, began_s: float, ends: dict[Place, int]) -> None:
        self._goal = None  # after an error the topic may have other ends
        try:
            for records in self._reader().scan_a_step(self._read_to, ends, waits=False):
                for partition, same in groupby(records, lambda record: record.partition() or 0):
                    database.executemany("REPLACE INTO keys VALUES (?, ?, ?)", self._rows(partition, [*same]))
        except NotFinished:
            self._goal = began_s, ends
            raise
        database.commit()
        self._current_s = began_s

    def _rows(self, partition: int, records: list[Message]) -> Iterator[tuple[int, bytes, int]]:
        keyed = [each for each in records if b'"key"' in (value := each.value() or b"") or is_sealed(value)]
        times_ms = {each.offset(): each.timestamp()[1] for each in keyed}
        for item in self._tasks(partition, keyed):
            for offset, task_id in enumerate(item.batch.ids.keys, item.base):
                # A task that was enqueued when it became due has been the first submit before.
                stored_ms = -2 if item.batch.then == ENQUEUED else times_ms[offset]
                yield partition << SHIFT | offset, task_id, stored_ms

    def _tasks(self, partition: int, records: list[Message]) -> list[Fetched]:
        number = self._names.number(self._topic, partition)
        queue = self._names.queue(self._topic)
        found = items(number, self._topic, partition, records, queue, self._ring, keep_locked=True)
        return [item for item in found if isinstance(item, Fetched)]

    def _fetch(self, firsts: Iterable[tuple[int, bytes]]) -> dict[TaskId, TaskBatch]:
        """Reads the records again. A later submit must give way only to one that the broker still has."""
        found: dict[TaskId, TaskBatch] = {}
        tasks: dict[int, tuple[TaskBatch, int]] = {}
        for place, task_id in firsts:
            if place not in tasks:
                partition = place >> SHIFT
                offset = place & OFFSETS
                records, _ = self._reader().read(self._topic, partition, offset, _READ_RECORDS, _READ_BYTES)
                tasks = {
                    partition << SHIFT | item.base + at: (item.batch, at)
                    for item in self._tasks(partition, records)
                    for at in range(len(item.batch))
                }
            batch, at = tasks.get(place, (None, 0))
            if batch is None or batch.ids.keys[at : at + 1] != (task_id,):
                raise Passed("it has other records than before")
            found[task_id] = batch.part(at, 1)
        return found


def _firsts_elsewhere(
    database: sqlite3.Connection, partition: int, ids: Sequence[bytes]
) -> Iterator[tuple[int, bytes]]:
    """Yields the place of the first record of each id, if that is in another partition."""
    for at in range(0, len(ids), _IDS):
        some = ids[at : at + _IDS]
        rows = database.execute(
            f"SELECT id, stored_ms, place FROM keys WHERE id IN ({','.join('?' * len(some))})", some
        )
        for task_id, same in groupby(sorted(rows), lambda row: row[0]):
            places = [place for _, _, place in same]
            winner = places[0] >> SHIFT
            # Without a record of our own, the position has passed ours, and somebody may have given way to it.
            if winner != partition and any(place >> SHIFT == partition for place in places):
                yield min(place for place in places if place >> SHIFT == winner), task_id
