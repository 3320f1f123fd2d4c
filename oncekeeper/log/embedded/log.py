"""The embedded log: one SQLite file that every process of the machine reads and writes.

Its tables are explained in oncekeeper/log/tables/log.py. WAL with synchronous=FULL: a transaction is on the disk
(fsync) before its COMMIT returns. Readers never wait for writers. Writers wait for each other, so write
transactions must be short.
"""

from __future__ import annotations

import os
import sqlite3
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from oncekeeper.encryption.keyring import NO_KEYS, KeyRing
from oncekeeper.errors import LogUnusable
from oncekeeper.log.delay_table import OFFSETS, SHIFT, Database
from oncekeeper.log.embedded.file import checkpoint, connect, log_path, needs_checkpoint, prepare
from oncekeeper.log.embedded.run_index import add_run_index
from oncekeeper.log.port import Appended, LogMissing, UnknownAppend, Unsent
from oncekeeper.log.tables.log import PARTITIONS_MAX, Bounds, Piece
from oncekeeper.log.tables.run_log import TableRunLog
from oncekeeper.message.times import wall_ms

PARTITIONS_DEFAULT = 12
LOCK_TIMEOUT_MS = 10_000

_BUSY_MS = 3  # see _begin
_SLEPT_S = 0.001  # SQLite sleeps at least this long if another process has the lock


def open_log(
    path: str | os.PathLike[str],
    *,
    create: bool = False,
    partitions: int | None = None,
    cluster_id: str | None = None,
    lock_timeout_ms: int = LOCK_TIMEOUT_MS,
    clock_ms: Callable[[], int] = wall_ms,
    ring: KeyRing = NO_KEYS,
) -> EmbeddedLog:
    """Opens the log at ``path``, a ``.db`` file or a data directory. Raises LogUnusable with the reason.

    ``partitions`` (default 12) is for a new log; for an existing log it must be the same number. With
    ``cluster_id``, a log of another cluster is refused.
    """
    file = log_path(path)
    if partitions is not None and not 1 <= partitions <= PARTITIONS_MAX:
        raise LogUnusable(f"partitions={partitions} must be from 1 to {PARTITIONS_MAX}")
    if not file.exists():
        if not create:
            raise LogMissing(f"{file}: there is no task log here; `oncekeeper cluster up` makes one")
        try:
            file.parent.mkdir(parents=True, exist_ok=True)
            # Only the owner may read the file, because bodies may be confidential. The WAL gets the same
            # permissions.
            os.close(os.open(file, os.O_CREAT | os.O_RDWR, 0o600))
        except OSError as error:
            raise LogUnusable(f"{file.parent}: {error.strerror}") from error
    with ExitStack() as on_error:
        try:
            database = on_error.enter_context(closing(connect(file, create)))
            meta = prepare(database, file, create, partitions or PARTITIONS_DEFAULT, cluster_id or "")
        except sqlite3.Error as error:
            raise LogUnusable(f"{file}: {error}") from error
        standing = str(meta["cluster_id"])
        count = int(str(meta["partitions"]))
        if cluster_id and standing and standing != cluster_id:
            wrong = f"belongs to cluster {standing}, not to {cluster_id}"
            raise LogUnusable(f"{file}: {wrong}: give another directory")
        if partitions is not None and partitions != count:
            wrong = f"has partitions={count}, not {partitions}"
            raise LogUnusable(f"{file}: {wrong}: the number is fixed when a log is made")
        on_error.pop_all()
    return EmbeddedLog(database, file, count, standing, lock_timeout_ms, clock_ms, ring)


def _identity(file: str) -> tuple[int, int]:
    """Returns a pair that changes when another file replaces this one; (0, 0) if there is no file."""
    try:
        found = os.stat(file)
    except FileNotFoundError:
        return 0, 0
    return found.st_dev, found.st_ino


class EmbeddedLog(TableRunLog):
    """A TaskLog in one SQLite file. Only one thread at a time may use it."""

    _PLANNER_HINT = "likely"  # without it, SQLite 3.54 ignores the index of runs, and sorts all of them

    def __init__(
        self,
        database: sqlite3.Connection,
        file: Path,
        partitions: int,
        cluster_id: str,
        lock_timeout_ms: int,
        clock_ms: Callable[[], int],
        ring: KeyRing = NO_KEYS,
    ) -> None:
        super().__init__(partitions, clock_ms, ring)
        self.file = file
        self.cluster_id = cluster_id
        self._database = database
        self._path = str(file)
        self._opened = _identity(self._path)
        self._wal = f"{file.resolve()}-wal"
        self._lock_timeout_ms = lock_timeout_ms
        self._has_waited = False
        self._tasks = -1  # in all partitions, after our last write; -1: not known
        self.has_met_others = False
        """Whether the last append waited for the lock, and another process had appended since our previous
        append."""
        database.execute(f"PRAGMA busy_timeout = {_BUSY_MS}")

    def close(self) -> None:
        self._database.close()

    # --- writing --------------------------------------------------------------------------------------------

    def _begin(self) -> None:
        """Begins a write transaction. Waits for the lock up to the timeout.

        SQLite's own busy handler sleeps up to 100 ms between two tries. A waiting submit would lose against a
        process that writes all the time. So we give SQLite a short timeout, with which it never sleeps over 2 ms,
        and ``_query`` repeats BEGIN.
        """
        began = time.monotonic()
        self._query("BEGIN IMMEDIATE")
        self._has_waited = time.monotonic() - began >= _SLEPT_S

    @contextmanager
    def _write(self, alone: bool = True) -> Iterator[Database]:
        committing = False
        self._follow_file()
        try:
            self._begin()
            if needs_checkpoint(self._wal):
                checkpoint(self.file)
                # Only a transaction that begins after the checkpoint can begin the WAL anew.
                self._roll_back()
                self._begin()
            yield self._database
            committing = True
            self._database.execute("COMMIT")
            if _identity(self._path) != self._opened:
                raise UnknownAppend(f"{self.file} was replaced while it was written to")
        except sqlite3.Error as error:
            self._roll_back()
            text = f"{self.file}: {error}"
            # Before the COMMIT nothing is stored, and also not if the COMMIT fails because of a full disk or a
            # lock. But after an I/O error the commit record may be on the disk.
            is_full = getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_FULL
            if committing and not is_full and not _is_busy(error):
                raise UnknownAppend(text) from error
            raise Unsent(text) from error
        except BaseException:
            self._roll_back()
            raise

    def _follow_file(self) -> None:
        """Opens the file again if another one has replaced it: a restored backup, or the log of a new cluster.

        Otherwise the program would write into the deleted file, which it still has open, and its tasks would be
        lost.
        """
        now = _identity(self._path)
        if now == self._opened:
            return
        if now == (0, 0):
            raise Unsent(f"{self.file} is gone: it is being put back, or the cluster was deleted")
        try:
            database = connect(self.file, create=False)
            meta = prepare(database, self.file, False, self._partitions, self.cluster_id)
        except (sqlite3.Error, LogUnusable) as error:
            raise Unsent(f"{self.file} was replaced, and cannot be opened: {error}") from error
        if (meta["cluster_id"], meta["partitions"]) != (self.cluster_id, self._partitions):
            database.close()
            raise Unsent(f"{self.file} now belongs to another cluster: start this program again")
        database.execute(f"PRAGMA busy_timeout = {_BUSY_MS}")
        self._database.close()
        self._database = database
        self._opened = now

    def _roll_back(self) -> None:
        if self._database.in_transaction:  # after some errors SQLite has rolled back already
            self._database.execute("ROLLBACK")

    def _standing(self, database: Database, partitions: Iterable[int]) -> Bounds:
        rows = database.execute('SELECT partition, "end", committed FROM partitions')
        return {partition: (end, committed) for partition, end, committed in rows.fetchall()}

    def _put(self, database: Database, pieces: Sequence[Piece], standing: Bounds) -> list[Appended]:
        appended = super()._put(database, pieces, standing)
        tasks = sum([end for end, _ in standing.values()])
        self.has_met_others = self._has_waited and 0 <= self._tasks < tasks
        self._tasks = tasks + sum([each.count for each in appended])
        return appended

    # --- reading --------------------------------------------------------------------------------------------

    def run_index_builder(self) -> Callable[[], None] | None:
        has_index = self._rows("SELECT 1 FROM sqlite_master WHERE name = 'runs_by_age'")
        return None if has_index else partial(add_run_index, self.file)

    def stored_bytes(self) -> int:
        return int(self._rows("PRAGMA page_count")[0][0] * self._rows("PRAGMA page_size")[0][0])

    def _query(self, statement: str, values: Sequence[object] = ()) -> sqlite3.Cursor:
        """Runs a query and returns its cursor. A reader waits only while SQLite recovers the log after a crash."""
        deadline = time.monotonic() + self._lock_timeout_ms / 1000
        while True:
            try:
                return self._database.execute(statement, values)
            except sqlite3.Error as error:
                if not _is_busy(error) or time.monotonic() >= deadline:
                    raise

    @contextmanager
    def _reading(self) -> Iterator[None]:
        try:
            yield
        except sqlite3.Error as error:  # in a damaged file, any row may raise this
            raise LogUnusable(f"{self.file}: {error}") from error

    @contextmanager
    def _snapshot(self) -> Iterator[None]:
        with self._reading():
            self._query("BEGIN")
            try:
                yield
            finally:
                self._roll_back()

    def _rows(self, statement: str, values: Sequence[object] = ()) -> list[tuple[Any, ...]]:
        with self._reading():
            return self._query(statement, values).fetchall()

    @contextmanager
    def _scan(
        self, partition: int, offset: int, tasks_max: int, bytes_max: int
    ) -> Iterator[Iterable[tuple[Any, ...]]]:
        low = partition << SHIFT
        with self._reading():
            # The row with ``offset`` begins at this offset or before it.
            rows = self._query(
                "SELECT place, count, stored_ms, crc, message FROM batches WHERE place >= coalesce("
                "  (SELECT max(place) FROM batches WHERE place >= ? AND place <= ?), ?)"
                " AND place < ? ORDER BY place",
                (low, low | offset, low, low + OFFSETS + 1),
            )
            yield rows
            rows.close()  # an open cursor keeps its snapshot, and then SQLite cannot shorten the WAL


def _is_busy(error: sqlite3.Error) -> bool:
    return getattr(error, "sqlite_errorcode", 0) & 0xFF in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED)
