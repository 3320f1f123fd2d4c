"""Deletes old batches of a log in tables. They must be below the committed position and have no delayed tasks.

There may be millions of rows below the position that must stay, because they have delayed tasks. Reading all of
them each time would take too long. So a sweep stops after ``SPARED_MAX`` such rows, and the next one continues
there.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from math import inf
from typing import Any

from oncekeeper.encryption.keyring import readable_part
from oncekeeper.errors import InvalidTask
from oncekeeper.log.delay_table import SHIFT, Ask, Database
from oncekeeper.message.rows import decode_ids

ROWS = 200  # read, and deleted, in one transaction
SPARED_MAX = 10_000
LIFE_MARK = -(1 << 62)
"""The ``first_id`` of the marks of a new life, which are no batches and are never deleted
(oncekeeper/log/postgresql/lives.py)."""

_PAGE = (
    "SELECT place, count, first_id, stored_ms,"
    f" (first_id IS NOT NULL AND first_id = {LIFE_MARK})"
    "  OR EXISTS (SELECT 1 FROM delayed d WHERE d.place >= b.place AND d.place < b.place + b.count)"
    f" FROM batches b WHERE place >= ? AND place < ? ORDER BY place LIMIT {ROWS}"
)
_Row = tuple[int, int, int | None, int, int]


class Retention:
    def __init__(self, write: Callable[[], AbstractContextManager[Database]], rows: Ask) -> None:
        self._write = write
        self._rows = rows
        self._next: dict[int, int] = {}  # where the next sweep of a partition begins
        self._young: dict[int, tuple[int, float]] = {}
        """For partitions without an old batch: the position, and when the oldest batch below it was stored."""

    def sweep(self, partition: int, committed: int, before_ms: int) -> int:
        """Deletes old batches of a partition. Returns how many tasks were deleted."""
        position, oldest_ms = self._young.get(partition, (0, inf))
        if position == committed and before_ms < oldest_ms:
            return 0
        low = partition << SHIFT
        end = low + committed
        at = self._next.pop(partition, low)
        deleted = spared = 0
        while True:
            # First look without the lock. Often there is nothing to delete, and other processes want to write.
            page = self._rows(_PAGE, (at, end))
            rows = _old(page, end, before_ms)
            if at == low and len(rows) < ROWS:
                self._young[partition] = (
                    committed,
                    min((row[3] for row in page if row[2] != LIFE_MARK), default=inf),
                )
            if any(not delayed for *_, delayed in rows):
                deleted += self._delete(at, end, before_ms)
            spared += sum(delayed for *_, delayed in rows)
            if len(rows) < ROWS:
                return deleted
            at = rows[-1][0] + rows[-1][1]
            if spared >= SPARED_MAX:
                self._next[partition] = at
                return deleted

    def _delete(self, at: int, end: int, before_ms: int) -> int:
        with self._write() as database:
            # Look again, now with the lock: a task may have been deferred in the meantime.
            old = _old(database.execute(_PAGE, (at, end)).fetchall(), end, before_ms)
            gone = [row for row in old if not row[4]]
            for place, _, first_id, _, _ in gone:
                if first_id is None:
                    _forget_keys(database, place)
            database.executemany("DELETE FROM batches WHERE place = ?", [row[:1] for row in gone])
        return sum(row[1] for row in gone)


def _old(rows: list[tuple[Any, ...]], end: int, before_ms: int) -> list[_Row]:
    """Returns the rows up to the last one that is old enough, and completely below the position.

    A row before it is at least as old, even if its time is later: a clock was ahead when it was stored.
    The mark of a new life has no time, so it says nothing of the rows before it.
    """
    old = 0
    for at, (place, count, first_id, stored_ms, _) in enumerate(rows):
        if place + count <= end and (at == old if first_id == LIFE_MARK else stored_ms <= before_ms):
            old = at + 1
    return rows[:old]


def _forget_keys(database: Database, place: int) -> None:
    (message,) = database.execute("SELECT message FROM batches WHERE place = ?", (place,)).fetchone()
    # If the keys cannot be read, their entries stay; find() ignores entries without a batch.
    database.executemany("DELETE FROM keys WHERE key = ? AND place = ?", keys_of(message, place))


def keys_of(message: bytes, place: int) -> list[tuple[bytes, int]]:
    """Returns the rows of ``keys`` that belong to the batch at this place; none if it cannot be decoded."""
    try:
        return [(key, place + at) for at, key in enumerate(decode_ids(readable_part(message)).keys)]
    except InvalidTask:
        return []
