"""Reads a node's index of the delayed tasks on Kafka. delay_index.py explains the file, and writes it.

The tables name a partition by a small number, its *slot*. A *place* is ``slot << 44 | offset``. A *row* stands for
some neighbouring tasks that wait for the same time. Each message is checked before it is returned, because SQLite
does not notice if a disk has changed a page.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import msgspec

from oncekeeper.dedup.ids import TaskId
from oncekeeper.encryption.keyring import NO_KEYS, KeyRing
from oncekeeper.log import delay_table as rows_of
from oncekeeper.log import reservations
from oncekeeper.log.delay_port import (
    WAYS,
    FetchedRows,
    LinesInStore,
    LogPosition,
    Reservation,
    WaitRow,
    counted,
    fetched_up_to,
)
from oncekeeper.log.delay_table import OFFSETS, SHIFT
from oncekeeper.log.kafka.delay_index import IndexDamaged, IndexFile, id_hash, message_checksum, usual_due_ms
from oncekeeper.log.kafka.records import StoredRecord, items
from oncekeeper.log.port import Fetched, Gap, Undecodable

READ_CACHE_BYTES = 8 << 20
_IDS = 500  # how many ids one statement looks up


class DelayIndexReads(IndexFile):
    """Answers the questions of ``WaitReads`` (oncekeeper/log/delay_port.py). There may be several readers, each in
    a thread of its own."""

    def __init__(self, file: Path, ring: KeyRing = NO_KEYS) -> None:
        super().__init__(file, READ_CACHE_BYTES)
        self._ring = ring
        self._partitions: dict[int, int] = {}

    def open(self) -> None:
        with self._guarded():
            self._connect()
            self._open_database().execute("PRAGMA query_only = 1")

    @contextmanager
    def _snapshot(self) -> Iterator[None]:
        """All reads inside of this context see the index at the same moment."""
        database = self._open_database()
        with self._guarded():
            database.execute("BEGIN")
            try:
                yield
            finally:
                if database.in_transaction:
                    database.execute("ROLLBACK")

    def _slot(self, partition: int) -> int | None:
        if partition not in self._slots:
            self._learn()
        return self._slots.get(partition)

    def _partition(self, slot: int) -> int:
        if slot not in self._partitions:
            self._learn()
        return self._partitions[slot]

    def _learn(self) -> None:
        """Reads the slots again, because the writer may have added some."""
        self._slots = dict(self._rows("SELECT partition, slot FROM slots"))
        self._partitions = {slot: partition for partition, slot in self._slots.items()}

    def due(
        self, partitions: Iterable[int], until_ms: int, after: WaitRow | None, limit: int
    ) -> list[WaitRow]:
        with self._snapshot():
            slots = {
                partition: slot for partition in partitions if (slot := self._slot(partition)) is not None
            }
            return rows_of.due(self._rows, slots, until_ms, after, limit)

    def standing(self, place: LogPosition) -> list[WaitRow]:
        slot = self._slot(place.partition)
        return [] if slot is None else rows_of.standing(self._rows, slot, place)

    def rows_from(self, partition: int, offset: int, limit: int) -> list[WaitRow]:
        slot = self._slot(partition)
        return [] if slot is None else rows_of.rows_from(self._rows, slot, partition, offset, limit)

    def lines(self, partition: int, numbers: Sequence[int]) -> LinesInStore:
        slot = self._slot(partition)
        return LinesInStore() if slot is None else reservations.lines(self._rows, slot, numbers)

    def reservations(self, below: LogPosition, line: int, until_ms: int) -> list[Reservation]:
        slot = self._slot(below.partition)
        return [] if slot is None else reservations.of_line(self._rows, slot, below, line, until_ms)

    def ids(self, place: LogPosition | WaitRow) -> list[tuple[int, TaskId]]:
        """Returns offset and id of each task that waits at these places."""
        if (slot := self._slot(place.partition)) is None:
            return []
        start = slot << SHIFT | place.offset
        rows = self._rows(
            "SELECT place, id FROM messages WHERE place >= ? AND place < ?", (start, start + place.count)
        )
        return [(at & OFFSETS, task_id) for at, task_id in rows]

    def fetch(self, rows: Sequence[WaitRow], bytes_max: int = 0) -> FetchedRows:
        with self._snapshot():  # or a write between reading a row and its messages would look like damage
            return fetched_up_to(bytes_max, map(self._fetch, rows))

    def _fetch(self, row: WaitRow) -> FetchedRows:
        parts = self.standing(LogPosition(row.partition, row.offset, row.count))
        return [found for part in parts if part.due_ms == row.due_ms for found in self._messages(part)]

    def _messages(self, row: WaitRow) -> Iterator[tuple[WaitRow, Fetched | Undecodable]]:
        start = (self._slot(row.partition) or 0) << SHIFT | row.offset
        rows = self._rows(
            "SELECT place, id, crc, message, due_ms FROM messages LEFT JOIN own_dues USING (place)"
            " WHERE place >= ? AND place < ?",
            (start, start + row.count),
        )
        if len(rows) != row.count:
            raise IndexDamaged(f"{self.file}: {len(rows)} messages stand where {row.count} tasks wait")
        for _, task_id, crc, message, own_ms in rows:
            # Check the types: one changed bit can turn a blob into a text, or an integer into a fraction.
            sound = isinstance(message, bytes) and isinstance(task_id, int | bytes)
            sound = sound and isinstance(own_ms, int | None)
            if not sound or message_checksum(task_id, WAYS.index(row.then), message) != crc:
                raise IndexDamaged(f"{self.file}: task {task_id!r}: its checksum is not {crc!r}")
        records = [StoredRecord(place & OFFSETS, message) for place, _, _, message, _ in rows]
        for item in items(row.partition, "", 0, records, ring=self._ring):
            assert not isinstance(item, Gap)  # there are no gaps, because the places are consecutive
            if isinstance(item, Fetched) and item.batch.due_ms != row.due_ms:
                raise IndexDamaged(
                    f"{self.file}: partition {row.partition}, offset {item.base}: it waits for "
                    f"{row.due_ms}, its message says {item.batch.due_ms}"
                )
            part = msgspec.structs.replace(row, offset=item.base, count=item.end - item.base)
            yield part, _as_submitted(item, rows[item.base - row.offset][-1])

    def find(self, task_id: TaskId) -> list[WaitRow]:
        places = self._rows(
            "SELECT place FROM messages WHERE id_hash = ? AND id = ?", (id_hash(task_id), task_id)
        )
        return sorted(
            row
            for (place,) in places
            for row in self.standing(LogPosition(self._partition(place >> SHIFT), place & OFFSETS))
        )

    def having_rows(self, ids: Sequence[TaskId]) -> set[TaskId]:
        if not self._rows("SELECT 1 FROM messages LIMIT 1", ()):
            return set()
        found: set[TaskId] = set()
        for at in range(0, len(ids), _IDS):
            hashes = [id_hash(task_id) for task_id in ids[at : at + _IDS]]
            rows = self._rows(
                f"SELECT id FROM messages WHERE id_hash IN ({','.join('?' * len(hashes))})", hashes
            )
            found.update(task_id for (task_id,) in rows)
        return found.intersection(ids)

    def counts(self) -> dict[int, int]:
        return self._by_partition(rows_of.counts(self._rows))

    def paused_counts(self) -> dict[int, int]:
        return self._by_partition(rows_of.paused_counts(self._rows))

    def untimed_count(self, partition: int, low_ms: int, high_ms: int) -> int:
        slot = self._slot(partition)
        return 0 if slot is None else rows_of.untimed_count(self._rows, slot, low_ms, high_ms)

    def _by_partition(self, found: dict[int, int]) -> dict[int, int]:
        return counted({self._partition(slot): tasks for slot, tasks in found.items()})


def _as_submitted(item: Fetched | Undecodable, own_ms: int | None) -> Fetched | Undecodable:
    """Gives tasks their own due time back, in place of the time for which they wait."""
    if not isinstance(item, Fetched):
        return item
    due_ms = usual_due_ms(item.batch, item.batch.due_ms) if own_ms is None else own_ms
    if due_ms == item.batch.due_ms:
        return item
    return msgspec.structs.replace(item, batch=msgspec.structs.replace(item.batch, due_ms=due_ms))
