"""Creates, opens and upgrades the SQLite file of the embedded log."""

from __future__ import annotations

import os
import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from oncekeeper.errors import LogUnusable
from oncekeeper.host.libraries import require_sqlite
from oncekeeper.host.systems import sync
from oncekeeper.log import delay_table as delay_rows
from oncekeeper.log.port import LogMissing

FORMAT = 3
"""The format of the file. 2 added delayed tasks, 3 added their spans. An older file is upgraded when it is opened.
After that, older releases must not open it: they would treat delayed tasks below the committed position as done, or
would not see those that are due much later."""
_UPGRADES = {1: delay_rows.SCHEMA, 2: delay_rows.UPGRADE}
CONNECT_TIMEOUT_S = 10.0  # for the pragmas and for creating the tables; the log has a timeout of its own
WAL_BYTES = 8 << 20  # a longer WAL is copied into the file before the next write

OF_SUMMARIES = "id > x'ff53' AND id < x'ff54'"
RUN_INDEX = f"CREATE INDEX IF NOT EXISTS runs_by_age ON aside (at_ms DESC, id) WHERE {OF_SUMMARIES}"

_SCHEMA = f"""
CREATE TABLE meta (name TEXT PRIMARY KEY, value) WITHOUT ROWID;
CREATE TABLE partitions (partition INTEGER PRIMARY KEY, end INTEGER NOT NULL, committed INTEGER NOT NULL);
CREATE TABLE batches (
    place INTEGER PRIMARY KEY,     -- partition << 44 | base offset
    count INTEGER NOT NULL,
    first_id INTEGER,              -- of a run of range ids; NULL for keyed ids
    stored_ms INTEGER NOT NULL,    -- epoch
    crc INTEGER NOT NULL,          -- CRC32C of the message: SQLite has no checksums of its own outside the WAL
    message BLOB NOT NULL
);
CREATE INDEX batches_by_id ON batches (first_id, count) WHERE first_id IS NOT NULL;
CREATE TABLE keys (key BLOB, place INTEGER, PRIMARY KEY (key, place)) WITHOUT ROWID;
CREATE TABLE aside (
    place INTEGER PRIMARY KEY AUTOINCREMENT,
    id NOT NULL,                   -- INTEGER for a range id, BLOB for a keyed id
    kind TEXT NOT NULL,
    message BLOB NOT NULL,
    reason TEXT NOT NULL,
    at_ms INTEGER NOT NULL,
    UNIQUE (id, kind)
);
{RUN_INDEX};
"""


def log_path(path: str | os.PathLike[str]) -> Path:
    """Returns the path of the database file: ``path`` if it ends in ``.db``, else the file in this data
    directory."""
    given = Path(path)
    return given if given.suffix == ".db" else given / "log" / "tasks.db"


def connect(file: Path, create: bool) -> sqlite3.Connection:
    require_sqlite()
    database = sqlite3.connect(
        f"{file.resolve().as_uri()}?mode={'rwc' if create else 'rw'}",
        uri=True,
        isolation_level=None,  # otherwise Python would begin transactions by itself
        check_same_thread=False,  # a client uses its log in several threads, but only in one at a time
        timeout=CONNECT_TIMEOUT_S,
    )
    try:
        if not create and not _has_meta(database):
            # check this before a pragma changes a file that is not ours
            raise LogMissing(f"{file}: not a task log")
        # A single task changes three pages, so larger ones would slow it down. Only a new file takes the setting.
        database.execute("PRAGMA page_size = 4096")
        _to_wal(database)
        database.execute("PRAGMA synchronous = FULL")
        database.execute("PRAGMA fullfsync = ON")  # only macOS has it, and needs it
        database.execute("PRAGMA cache_size = -4096")
        database.execute("PRAGMA mmap_size = 0")  # with mmap, an I/O error would kill the process with SIGBUS
        database.execute("PRAGMA wal_autocheckpoint = 0")  # see ``checkpoint``
        # The first write after a checkpoint shortens the WAL file to this size. So a longer WAL needs a checkpoint.
        database.execute(f"PRAGMA journal_size_limit = {WAL_BYTES}")
    except sqlite3.Error, LogUnusable:
        database.close()
        raise
    return database


def needs_checkpoint(wal: str) -> bool:
    # Not ``os.stat``. After that, Linux gives the file a new time at its next write, which slows down the sync.
    # SQLite holds no locks on the WAL, which closing the file would release.
    try:
        descriptor = os.open(wal, os.O_RDONLY)
        try:
            return os.lseek(descriptor, 0, os.SEEK_END) > WAL_BYTES
        finally:
            os.close(descriptor)
    except OSError:
        return False  # the file was replaced or deleted, which the write will notice


def checkpoint(file: Path) -> None:
    """Copies the WAL into the file, as far as readers allow. Another connection must hold the lock for writing.

    SQLite's own checkpoints run without that lock. In versions from 3.7.0 to 3.51.2, commits can be lost if another
    process begins the WAL anew at that moment (https://sqlite.org/wal.html#walresetbug). Only a writer can do that.
    """
    # After an error, such as a full disk, all commits stay in the WAL, and the next write tries again.
    with suppress(sqlite3.Error, LogUnusable), closing(connect(file, create=False)) as database:
        database.execute("PRAGMA wal_checkpoint(PASSIVE)")


def _to_wal(database: sqlite3.Connection) -> None:
    """Switches the file to WAL mode. For this SQLite needs the file for itself, and does not wait for other
    processes but fails at once with "locked". So we try again."""
    deadline = time.monotonic() + CONNECT_TIMEOUT_S
    while True:
        try:
            database.execute("PRAGMA journal_mode = WAL")
            return
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode & 0xFF != sqlite3.SQLITE_BUSY or time.monotonic() > deadline:
                raise
            time.sleep(0.005)


def prepare(
    database: sqlite3.Connection, file: Path, create: bool, partitions: int, cluster_id: str
) -> dict[str, object]:
    """Creates the tables of a new log, all or none. Syncs the log's WAL and directory. Returns the content of
    ``meta``."""
    if create and not _has_meta(database):
        make_tables(database, partitions, cluster_id)
    meta: dict[str, object] = dict(database.execute("SELECT name, value FROM meta"))
    if meta.get("format") in _UPGRADES:
        meta = _upgrade(database)
    if meta.get("format") != FORMAT:
        raise LogUnusable(
            f"{file}: format {meta.get('format')} is not the format {FORMAT} that this version reads: "
            "use the version of Oncekeeper that wrote it"
        )
    # If all processes were killed during a COMMIT, SQLite shows its transaction now, but has not synced it. A power
    # cut could still take it back, after we have decided something because of it.
    file = file.resolve()
    _sync(Path(f"{file}-wal"))
    _sync(file.parent)  # makes the names of new files durable
    return meta


def make_tables(database: sqlite3.Connection, partitions: int, cluster_id: str) -> None:
    with transaction(database):
        if _has_meta(database):
            return  # another process has created them in the meantime
        for statement in (_SCHEMA + delay_rows.SCHEMA).split(";\n"):
            database.execute(statement)
        database.executemany(
            "INSERT INTO meta VALUES (?, ?)",
            [("format", FORMAT), ("cluster_id", cluster_id), ("partitions", partitions)],
        )
        database.executemany(
            "INSERT INTO partitions VALUES (?, 0, 0)", [(number,) for number in range(partitions)]
        )


def _upgrade(database: sqlite3.Connection) -> dict[str, object]:
    """Upgrades the file to the present format, all or nothing. Returns the new content of ``meta``."""
    with transaction(database):
        meta: dict[str, object] = dict(database.execute("SELECT name, value FROM meta"))
        upgrade = _UPGRADES.get(int(str(meta.get("format"))))
        if upgrade:  # another process may have upgraded it in the meantime
            for statement in upgrade.split(";\n"):
                database.execute(statement)
            database.execute("UPDATE meta SET value = ? WHERE name = 'format'", (FORMAT,))
            meta["format"] = FORMAT
    return meta


@contextmanager
def transaction(database: sqlite3.Connection) -> Iterator[None]:
    """A write transaction, which is stored completely or not at all."""
    database.execute("BEGIN IMMEDIATE")
    try:
        yield
        database.execute("COMMIT")
    except BaseException:
        if database.in_transaction:  # after some errors SQLite has rolled back already
            database.execute("ROLLBACK")
        raise


def _has_meta(database: sqlite3.Connection) -> bool:
    return database.execute("SELECT 1 FROM sqlite_master WHERE name = 'meta'").fetchone() is not None


def _sync(path: Path) -> None:
    """Waits until this file, or the names in this directory, are on the disk. Raises LogUnusable."""
    try:
        descriptor = os.open(path, os.O_RDONLY)
        try:
            sync(descriptor)
        finally:
            os.close(descriptor)
    except OSError as error:
        raise LogUnusable(f"{path}: {error.strerror}") from error
