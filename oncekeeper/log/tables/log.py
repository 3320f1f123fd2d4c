"""A task log in the tables of a SQL database. Its subclasses know the database: SQLite or PostgreSQL.

- A row of ``batches`` is one batch. Its place is ``partition << 44 | base offset``. So an append changes only the
  last page of a partition, and reading from an offset on is one range scan.
- ``partitions`` has the end and the committed position of each partition. The end moves in the same transaction as
  the append. So offsets are never used again, even after retention has deleted tasks.
- A task with a number as its id is found by the first id of its batch. The search is short, because no batch has
  more than BATCH_TASKS_MAX tasks. A keyed task is found in ``keys``.
- ``aside`` has the parked tasks and the results (aside_table.py), ``delayed`` the delayed tasks (delays.py).
- With encryption, ``message`` is *sealed*, that is encrypted (oncekeeper/encryption/keyring.py), also in
  ``aside``. The columns beside it are not.

The statements are written as SQLite takes them, with ``?`` for each value, and PostgreSQL understands the rest.
Nothing is cached between two calls, because other processes write to the log, too.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from typing import Any

import google_crc32c

from oncekeeper.dedup.ids import Ids, TaskId, id_text
from oncekeeper.encryption.keyring import KEY_NAMED_BYTES, NO_KEYS, KeyMissing, KeyRing
from oncekeeper.errors import InvalidTask
from oncekeeper.log.children import lists_of
from oncekeeper.log.defaults import LogDefaults
from oncekeeper.log.delay_table import OFFSETS, SHIFT, Database, Row
from oncekeeper.log.generation import Generation, decode_generation, encode_generation
from oncekeeper.log.items import Needles, Sifted
from oncekeeper.log.keys import known_keys
from oncekeeper.log.locating import parked_messages
from oncekeeper.log.partitioning import Turns, partition_of_key
from oncekeeper.log.port import (
    READ_ITEMS_MAX,
    RESULTS_KEPT_MS,
    Appended,
    Costs,
    Fetched,
    Gap,
    Item,
    Located,
    ParkedTask,
    ReturnMark,
    TaskResult,
    Undecodable,
    page_length,
)
from oncekeeper.log.sifting import has_needles
from oncekeeper.log.tables.aside_table import AsideTable
from oncekeeper.log.tables.delays import TableDelays
from oncekeeper.log.tables.first_copies import FirstCopies, has_repeats, without_copies
from oncekeeper.log.tables.retention import Retention
from oncekeeper.message.envelope import BATCH_TASKS_MAX, TaskBatch
from oncekeeper.message.rows import decode_row, decode_single, encode_parts
from oncekeeper.message.wire import encode_task

PARTITIONS_MAX = 4096
_HEADS = 5000  # rows that ``heads`` reads at once
_SIFTED = 500  # rows that ``sift`` decodes at once
_SWAP_GENERATION = (
    "INSERT INTO meta VALUES ('generation', ?)"
    " ON CONFLICT (name) DO UPDATE SET value = excluded.value WHERE meta.value = ?"
)
Piece = tuple[int, TaskBatch, int, bytes]  # a row to append: partition, batch, checksum, message
Bounds = Mapping[int, tuple[int, int]]  # by partition: its end and its committed position


class TableLog(LogDefaults):
    """A TaskLog in tables. Only one thread at a time may use it."""

    costs = Costs()
    _aside_class = AsideTable
    """A database that stores the rows of ``aside`` in another way names its subclass here."""

    def __init__(self, partitions: int, clock_ms: Callable[[], int], ring: KeyRing = NO_KEYS) -> None:
        self._partitions = partitions
        self.ring = ring
        self._clock_ms = clock_ms
        # Begin with a random partition. Otherwise many clients that each submit one task would all use the same
        # one.
        self._turns = Turns(partitions, random.randrange(partitions), moves_keys=True)
        self._retention = Retention(self._write, self._rows)
        self._aside = self._aside_class(self)
        self.delays = TableDelays(self, clock_ms)

    @property
    def partitions(self) -> int:
        return self._partitions

    # --- what each database does in its own way -------------------------------------------------------------------

    def _write(self, alone: bool = True) -> AbstractContextManager[Database]:
        """A short write transaction. Raises Unsent if nothing was stored, and UnknownAppend if that is not
        certain.

        ``alone``: nobody else may write at the same time. Without it others may append and commit, too.
        """
        raise NotImplementedError

    def _standing(self, database: Database, partitions: Iterable[int]) -> Bounds:
        """Returns end and committed position of at least these partitions. Both stay as they are until the end of
        the transaction."""
        raise NotImplementedError

    def close(self) -> None:
        raise NotImplementedError

    def _snapshot(self) -> AbstractContextManager[None]:
        """All reads inside of this context see the log at the same moment."""
        raise NotImplementedError

    def _rows(self, statement: str, values: Sequence[object] = ()) -> list[tuple[Any, ...]]:
        """Returns what a query finds. Raises LogUnusable. Inside of ``_write`` it belongs to the transaction."""
        raise NotImplementedError

    def _scan(
        self, partition: int, offset: int, tasks_max: int, bytes_max: int
    ) -> AbstractContextManager[Iterable[tuple[Any, ...]]]:
        """Returns (place, count, stored_ms, crc, message) of the rows from the one with ``offset`` on: all, or at
        least as many as a read with these bounds needs."""
        raise NotImplementedError

    def _containing(self, text: bytes) -> tuple[str, object]:
        """Returns the condition that ``message`` has this text, and the value for it."""
        return "CAST(message AS TEXT) GLOB ?", f"*{text.decode()}*"  # in SQLite, twice as fast as instr()

    def _append_at_once(self, pieces: Sequence[Piece]) -> list[Appended]:
        """Stores the rows, if the database has a shorter way for them and all are new. Otherwise returns []."""
        return []

    def present(self, rows: Sequence[Row]) -> Sequence[Row]:
        """Returns those rows of delayed tasks whose places are still valid."""
        return rows

    # --- writing --------------------------------------------------------------------------------------------------

    def append(self, batches: Sequence[TaskBatch]) -> list[Appended]:
        """Stores batches on the disk, all or none. Runs of ids are spread over the partitions; keys decide by their
        hash."""
        return self._append(batches, only_new=False)[0]

    def append_new(self, batches: Sequence[TaskBatch]) -> tuple[list[Appended], set[TaskId]]:
        return self._append(batches, only_new=True)

    def known(self, batches: Sequence[TaskBatch]) -> set[TaskId]:
        """Finds tasks until ``log_keep_ms`` after their end, and dead letters always."""
        return known_keys(batches, self._first_copies().of_keys(_keyed_ids(batches)).get)

    def commit_group(self, batches: Sequence[TaskBatch]) -> frozenset[str]:
        return frozenset()

    def look_up(self, task_id: TaskId) -> list[Located]:
        return self.find(task_id)

    def find_cost(self) -> int:
        return 0

    def stored_under(self, ids: Ids) -> Iterator[TaskBatch]:
        yield from self._first_copies().with_any_of(ids)
        yield from parked_messages(self.find_parked(Ids(ids.runs)))

    def _first_copies(self) -> FirstCopies:
        def parked(key: bytes) -> TaskBatch | None:
            return next(parked_messages(self.find_parked(Ids(keys=(key,)))), None)

        return FirstCopies(self._rows, self._intact, parked)

    def _append(self, batches: Sequence[TaskBatch], only_new: bool) -> tuple[list[Appended], set[TaskId]]:
        pieces = self._assigned(batches)
        if not pieces:
            return [], set()
        lists = lists_of(batches)
        if not lists and not has_repeats(batches) and (appended := self._append_at_once(pieces)):
            return appended, set()
        with self._write(alone=False) as database:
            standing = self._standing(database, self._to_lock(pieces))
            self._put_lists(database, lists)
            if not only_new or not any(batch.ids.keys or batch.due_ms for batch in batches):
                return self._put(database, pieces, standing), set()
            # Look for the keys only after locking the partitions, so that the second of two simultaneous submits
            # sees the first.
            known = self.known(batches)
            return self._put(database, self._new(pieces, known), standing), known

    def _new(self, pieces: list[Piece], known: Iterable[TaskId]) -> list[Piece]:
        """Leaves out the tasks with ``known`` keys, and all other second copies."""
        batches = [piece[1] for piece in pieces]
        stored = self._first_copies().sent_again(batches).union(known)
        if not stored and not has_repeats(batches):
            return pieces
        return self._pieces(without_copies((piece[:2] for piece in pieces), stored))

    def append_once(self, batches: Sequence[TaskBatch], mark: ReturnMark) -> list[Appended] | None:
        """Stores what a handler has submitted, together with ``mark``, which says that it has returned. Stores no
        task, and returns None, if another attempt has stored its mark first."""
        row = self._aside.mark_row(mark)
        pieces = self._assigned(batches)
        lists = lists_of(batches)
        with self._write(alone=False) as database:
            standing = self._standing(database, self._to_lock(pieces))
            text = self._aside.keep_first(database, row)
            if text != mark.text:
                return None
            self._put_lists(database, lists)
            self._aside.erase_results(database, mark.replaces)
            # The handler has returned, so it cannot get a KeyConflict. The first task with each key counts.
            known = self._first_copies().of_keys(_keyed_ids(batches))
            return self._put(database, self._new(pieces, known), standing)

    def _assigned(self, batches: Sequence[TaskBatch]) -> list[Piece]:
        """Chooses the partitions. Also encodes everything before the lock is taken, so that other writers wait
        less."""
        return self._pieces(self._turns.rows(batches, self._clock_ms()))

    def _to_lock(self, pieces: Sequence[Piece]) -> set[int]:
        """Returns the partitions to lock: those of these rows, and one more for each row that the log may have
        already. That one is computed from the row's first id, so all writers of the same task lock the same
        partition, wherever they store the task. The keys of a row with ``per`` belong to different partitions, so
        each of them counts."""
        partitions = set()
        for partition, batch, _, _ in pieces:
            partitions.add(partition)
            if batch.ids.keys:
                for key in batch.ids.keys if batch.per else batch.ids.keys[:1]:
                    partitions.add(partition_of_key(key, self._partitions))
            elif batch.due_ms:  # a program and the shared writer may store it at the same time
                partitions.add(batch.ids.runs[0][0] % self._partitions)
        return partitions

    def _put(self, database: Database, pieces: Sequence[Piece], standing: Bounds) -> list[Appended]:
        """Inserts rows. Called inside of a transaction."""
        if not pieces:
            return []
        stored_ms = self._clock_ms()
        appended: list[Appended] = []
        rows: list[tuple[int, int, int | None, int, int, bytes]] = []
        keys: list[tuple[bytes, int]] = []
        ends: dict[int, int] = {}
        for partition, row, crc, message in pieces:
            base = ends.get(partition) or standing[partition][0]
            count = len(row.bodies)
            place = partition << SHIFT | base
            ends[partition] = base + count
            first_id = row.ids.runs[0][0] if row.ids.runs else None
            rows.append((place, count, first_id, stored_ms, crc, message))
            if row.ids.keys:
                keys += zip(row.ids.keys, range(place, place + count), strict=True)
            appended.append(Appended(partition, base, count))
        database.executemany("INSERT INTO batches VALUES (?, ?, ?, ?, ?, ?)", rows)
        if keys:
            keys.sort()  # so that neighbours in the index are written together
            database.executemany("INSERT INTO keys VALUES (?, ?)", keys)
        database.executemany(
            'UPDATE partitions SET "end" = ? WHERE partition = ?',
            [(ends[partition], partition) for partition in sorted(ends)],
        )
        return appended

    def append_to(self, batches: Sequence[tuple[int, TaskBatch]]) -> list[Appended]:
        with self._write() as database:
            return self.put_into(database, batches)

    def put_into(self, database: Database, batches: Sequence[tuple[int, TaskBatch]]) -> list[Appended]:
        """Appends each batch to the given partition. Called inside of a transaction."""
        if not batches:
            return []
        standing = self._standing(database, {partition for partition, _ in batches})
        return self._put(database, self._pieces(batches), standing)

    def _pieces(self, rows: Iterable[tuple[int, TaskBatch]]) -> list[Piece]:
        rows = list(rows)
        messages = self.ring.seal([encode_parts(batch) for _, batch in rows])
        return [
            (partition, batch, google_crc32c.value(message), message)
            for (partition, batch), message in zip(rows, messages, strict=True)
        ]

    def commit(self, positions: Mapping[int, int]) -> None:
        """Moves committed positions forwards. Raises ValueError for a position above its partition's end."""
        if not positions:
            return
        with self._write(alone=False) as database:
            standing = self._standing(database, positions)
            for partition, position in positions.items():
                if partition not in standing:
                    raise ValueError(f"partition={partition} must be below {self._partitions}")
                end, committed = standing[partition]
                if position > end:
                    raise ValueError(f"partition {partition}: position={position} is above its end={end}")
                if position > committed:
                    database.execute(
                        "UPDATE partitions SET committed = ? WHERE partition = ?", (position, partition)
                    )

    def retain(self, keep_ms: int, now_ms: int) -> int:
        """Deletes batches that are completely below the committed position, were stored at least keep_ms ago, and
        have no delayed task. Also does the upkeep of the delayed tasks."""
        self.delays.draw_near(range(self._partitions), now_ms)
        self.drop_results(now_ms - RESULTS_KEPT_MS)
        before_ms = now_ms - keep_ms
        return sum(self._retention.sweep(*position, before_ms) for position in self.committed().items())

    # --- reading --------------------------------------------------------------------------------------------------

    def read(self, partition: int, offset: int, tasks_max: int, bytes_max: int) -> list[Item]:
        with self._scan(partition, offset, tasks_max, bytes_max) as rows:
            return self.items(rows, partition, offset, tasks_max, bytes_max)

    def items(
        self, rows: Iterable[tuple[Any, ...]], partition: int, offset: int, tasks_max: int, bytes_max: int
    ) -> list[Item]:
        """Returns what ``read`` finds in the rows of ``_scan``. Raises KeyMissing."""
        found: list[Item] = []
        tasks = size = 0
        for place, count, stored_ms, crc, message in rows:
            base = place & OFFSETS
            if base + count <= offset:
                continue
            start = base if base >= offset else offset  # this loop may run for each task, and max() is slow
            tasks += base + count - start
            size += len(message)
            if found and (tasks > tasks_max or size > bytes_max):
                break
            try:
                found += self._items(partition, base, start, count, crc, message, stored_ms)
            except KeyMissing:
                if not found:
                    raise
                break  # the next read begins here, and raises
            if tasks >= tasks_max or size >= bytes_max or len(found) >= READ_ITEMS_MAX:
                break
        return found

    def batch_at(self, partition: int, offset: int, count: int) -> Fetched | Undecodable:
        """Returns the whole batch that has these tasks, also if it is below the committed position. An
        ``Undecodable`` stands only for these tasks."""
        place = partition << SHIFT | offset
        rows = self._rows(
            "SELECT place, count, crc, message FROM batches"
            " WHERE place = (SELECT max(place) FROM batches WHERE place <= ?)",
            (place,),
        )
        for base, length, crc, message in rows:
            if place + count <= base + length:
                try:
                    batch, _ = self._decoded(crc, message, length)
                except InvalidTask as error:
                    return Undecodable(partition, offset, count, message, str(error))
                return Fetched(partition, base & OFFSETS, batch)
        return Undecodable(partition, offset, count, b"", "the log holds no message here: the log is damaged")

    def ends(self) -> dict[int, int]:
        return dict(self._rows('SELECT partition, "end" FROM partitions'))

    def committed(self) -> dict[int, int]:
        return dict(self._rows("SELECT partition, committed FROM partitions"))

    def find(self, task_id: TaskId) -> list[Located]:
        if isinstance(task_id, int):
            rows = self._rows(
                "SELECT place, ? - first_id, crc, message FROM batches"
                " WHERE first_id > ? AND first_id <= ? AND first_id + count > ? ORDER BY place",
                (task_id, task_id - BATCH_TASKS_MAX, task_id, task_id),
            )
        else:
            # The row with this place is the last one that begins at it or before it.
            rows = self._rows(
                "SELECT b.place, k.place - b.place, b.crc, b.message FROM keys k JOIN batches b ON b.place ="
                " (SELECT max(place) FROM batches WHERE place <= k.place) WHERE k.key = ? ORDER BY k.place",
                (task_id,),
            )
        located: list[Located] = []
        for place, at, crc, message in rows:
            if (whole := self._intact(crc, message)) is None:
                continue
            batch = whole.part(at, 1)
            if len(batch) == 1 and next(iter(batch.ids)) == task_id:
                located.append(Located(place >> SHIFT, (place & OFFSETS) + at, batch))
        return located

    def sift(self, partition: int, before: int, tasks_max: int, needles: Needles) -> Sifted:
        """Searches about ``tasks_max`` tasks below the offset ``before``, the newest first. Finds the batches that
        have a text of each group of ``needles``."""
        low = partition << SHIFT
        first = self._rows(
            "SELECT place, stored_ms FROM batches WHERE place >= ? AND place <= ? ORDER BY place DESC LIMIT 1",
            (low, low + min(before, OFFSETS) - tasks_max),
        )
        start, stored_ms = first[0] if first else (low, 0)
        where = "place >= ? AND place < ?"
        values = list[object]((start, low + min(before, OFFSETS)))
        # The database cannot look into encrypted messages, and it must not learn what people search for in them.
        for group in () if self.ring.ids else needles:
            conditions = [self._containing(text) for text in group]
            where += f" AND ({' OR '.join(condition for condition, _ in conditions)})"
            values += (value for _, value in conditions)
        sizes = self._rows(
            f"SELECT place, length(message), stored_ms FROM batches WHERE {where}"
            f" ORDER BY place DESC LIMIT {_SIFTED}",
            values,
        )
        places = [row[0] for row in sizes[: page_length(row[1] for row in sizes)]]
        if len(places) < len(sizes) or len(sizes) == _SIFTED:
            start, _, stored_ms = sizes[len(places) - 1]
        return Sifted(self._sifted(places, needles) if places else [], start & OFFSETS, stored_ms)

    def _sifted(self, places: Sequence[int], needles: Needles) -> list[Fetched]:
        found = []
        for place, count, stored_ms, crc, message in self._rows(
            "SELECT place, count, stored_ms, crc, message FROM batches"
            f" WHERE place IN ({','.join('?' * len(places))}) ORDER BY place DESC",
            places,
        ):
            with suppress(InvalidTask):  # damaged; the node that reads the partition reports it
                if not self.ring.ids or has_needles(self.ring.open(message), needles):
                    batch, _ = self._decoded(crc, message, count)
                    found.append(Fetched(place >> SHIFT, place & OFFSETS, batch, stored_ms))
        return found

    # --- the generation (oncekeeper/log/generation.py) -------------------------------------------------------

    @property
    def life(self) -> str:
        return ""

    def generation(self) -> Generation | None:
        text = self._generation_text()
        return decode_generation(text) if text else None

    def put_generation(self, new: Generation) -> Generation:
        while True:
            text = self._generation_text()
            merged = decode_generation(text).merged(new) if text else new
            values = encode_generation(merged), text
            if values[0] == text or self._swap(_SWAP_GENERATION, values):
                return merged

    def _generation_text(self) -> str:
        return next((text for (text,) in self._rows("SELECT value FROM meta WHERE name = 'generation'")), "")

    def _swap(self, statement: str, values: Sequence[object]) -> bool:
        """Runs one statement durably. Returns whether it has changed a row."""
        with self._write() as database:
            return bool(database.execute(statement, values).rowcount)

    # --- parked tasks and results (aside_table.py) ----------------------------------------------------------

    def park(self, tasks: Sequence[ParkedTask]) -> None:
        self._aside.park(tasks)

    def parked(self, kind: str, after: int, limit: int) -> list[tuple[int, ParkedTask]]:
        return self._aside.parked(kind, after, limit)

    def parked_before(self, kind: str, before: int, limit: int) -> list[tuple[int, ParkedTask]]:
        return self._aside.parked_before(kind, before, limit)

    def find_parked(self, ids: Ids) -> list[ParkedTask]:
        return self._aside.find_parked(ids)

    def drop_parked(self, tasks: Sequence[ParkedTask]) -> None:
        self._aside.drop_parked(tasks)

    def keep_results(self, results: Sequence[TaskResult]) -> None:
        self._aside.keep_results(results)

    def kept_results(self, ids: Ids) -> list[TaskResult]:
        return self._aside.kept_results(ids)

    def old_results(self, ids: Ids, before_ms: int) -> list[TaskResult]:
        return self._aside.old_results(ids, before_ms)

    def drop_results(self, before_ms: int) -> None:
        self._aside.drop_results(before_ms)

    def keep_lists(self, lists: Sequence[TaskResult]) -> None:
        with self._write(alone=False) as database:
            self._put_lists(database, lists)

    def _put_lists(self, database: Database, lists: Sequence[TaskResult]) -> None:
        """Called inside of a transaction. Most appends have no lists."""
        if lists:
            self._aside.put_lists(database, lists)

    def kept_lists(self, ids: Ids, before_ms: int = 0) -> list[TaskResult]:
        return self._aside.kept_lists(ids, before_ms)

    # --- rows -----------------------------------------------------------------------------------------------

    def heads(self) -> Iterator[bytes]:
        """Yields the first bytes of each message. They name the key that encrypts it, if any."""
        for table in ("batches", "aside"):
            after = 1 - (1 << 63)  # results and runs have places below 0
            while rows := self._rows(
                f"SELECT place, substr(message, 1, {KEY_NAMED_BYTES}) FROM {table}"
                f" WHERE place > ? ORDER BY place LIMIT {_HEADS}",
                (after,),
            ):
                yield from (head for _, head in rows)
                after = rows[-1][0]

    def _items(
        self, partition: int, base: int, start: int, count: int, crc: int, message: bytes, stored_ms: int
    ) -> list[Item]:
        """Returns the tasks of a row from the offset ``start`` on. Raises KeyMissing."""
        end = base + count
        # After a restart, PostgreSQL may have lost the newest tasks. So the offsets jump ahead, and an empty row
        # stands for those that are left out (oncekeeper/log/postgresql/lives.py).
        if not message and not stored_ms:
            return [Gap(partition, start, end - start)]
        try:
            batch, wrong = self._decoded(crc, message, count)
        except InvalidTask as error:
            return [Undecodable(partition, start, end - start, message, str(error))]
        if start == base and not wrong:
            return [Fetched(partition, base, batch, stored_ms)]
        items: list[Item] = []
        for bad in (*(base + at for at in wrong if base + at >= start), end):
            if start < bad:
                items.append(Fetched(partition, start, batch.part(start - base, bad - start), stored_ms))
            if bad < end:
                task = batch.part(bad - base, 1)
                reason = f"task {id_text(next(iter(task.ids)))} of {task.handler}: {wrong[bad - base]}"
                items.append(Undecodable(partition, bad, 1, encode_task(task), reason))
            start = bad + 1
        return items

    def _decoded(
        self, crc: int, message: bytes, count: int | None = None
    ) -> tuple[TaskBatch, dict[int, str]]:
        """Returns what ``decode_row`` does. Raises InvalidTask or KeyMissing."""
        if google_crc32c.value(message) != crc:
            raise InvalidTask("message", f"its checksum is not {crc:08x}: the log is damaged")
        text = self.ring.open(message)
        if count == 1 and (single := decode_single(text)) is not None:
            return single, {}
        batch, wrong = decode_row(text)
        if count not in (None, len(batch)):
            raise InvalidTask("count", f"{len(batch)} tasks stand where {count} were announced")
        return batch, wrong

    def _intact(self, crc: int, message: bytes) -> TaskBatch | None:
        try:
            return self._decoded(crc, message)[0]
        except InvalidTask:
            return None  # damaged; the node that reads the partition reports it


def _keyed_ids(batches: Iterable[TaskBatch]) -> Iterator[bytes]:
    return (key for batch in batches if batch.keys for key in batch.ids.keys)
