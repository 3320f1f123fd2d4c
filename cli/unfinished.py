"""Remembers the ids of a file's tasks until all of them are stored, so that the same command can go on after an
interruption.

Each submit has a small SQLite file in the user's state folder. It has ids and digests, and nothing of the tasks.
It is written before a request is sent, and deleted after the last answer: the same file may then be submitted again
on purpose. While a command runs, it keeps the file locked, so that a second command with the same tasks is a
submit of its own.

The file's name has a digest of the task file's path, and one of its first tasks. Either is enough to find it.
"""

from __future__ import annotations

import secrets
import sqlite3
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from oncekeeper.cli.output import CliError, note
from oncekeeper.text.variables import variable

_TABLES = """
    PRAGMA locking_mode = EXCLUSIVE;
    BEGIN EXCLUSIVE;
    CREATE TABLE IF NOT EXISTS runs (start INTEGER, count INTEGER, cluster TEXT);
    CREATE TABLE IF NOT EXISTS requests (number INTEGER PRIMARY KEY, digest BLOB);
    CREATE TABLE IF NOT EXISTS command (address BLOB, options BLOB);
    PRAGMA user_version = 1;
    COMMIT;
"""


class Unfinished:
    """Without a ``path``, it forgets everything when the command ends."""

    def __init__(self, path: Path | None = None) -> None:
        self.path = path
        self._database = sqlite3.connect(path or ":memory:", timeout=0)
        try:
            self._database.executescript(_TABLES)
        except sqlite3.Error:
            self._database.close()
            raise

    def runs(self) -> list[tuple[int, int]]:
        """Returns the ids that the cluster has given out for this submit, in order, as (start, count)."""
        return self._rows("SELECT start, count FROM runs ORDER BY rowid")

    def sent(self) -> list[bytes]:
        """Returns the digests of the requests that may have been stored, in order."""
        return [digest for (digest,) in self._rows("SELECT digest FROM requests ORDER BY number")]

    def cluster(self) -> str:
        """Returns the id of the cluster that gave out the ids; "" if it is not known."""
        return str(max((cluster for (cluster,) in self._rows("SELECT cluster FROM runs")), default=""))

    def command(self) -> tuple[bytes, bytes]:
        """Returns the digests of how the command has named the cluster, and of its options."""
        address, options = self._rows("SELECT address, options FROM command")[0]
        return address, options

    def set_command(self, address: bytes, options: bytes) -> None:
        self._rows("INSERT INTO command VALUES (?, ?)", address, options)

    def add_run(self, start: int, count: int, cluster: str = "") -> None:
        """``cluster``: the id of the cluster that gave out the ids; "" if it is not known."""
        self._rows("INSERT INTO runs VALUES (?, ?, ?)", start, count, cluster)

    def add_request(self, number: int, digest: bytes) -> None:
        self._rows("INSERT OR REPLACE INTO requests VALUES (?, ?)", number, digest)

    def forget(self, number: int) -> None:
        """Forgets the requests from this one on, and with the first one the ids, too."""
        self._rows("DELETE FROM requests WHERE number >= ?", number)
        if not number:
            self._rows("DELETE FROM runs")

    def close(self) -> None:
        is_empty = not self.sent()
        self._database.close()
        if self.path and is_empty:
            with suppress(OSError):  # an empty file means the same as none
                self.path.unlink()

    def _rows(self, statement: str, *values: object) -> list[Any]:
        try:
            with self._database:
                return self._database.execute(statement, values).fetchall()
        except sqlite3.Error as error:
            raise CliError(f"{self.path}: {error}") from error


def new_record(place: str, beginning: str) -> Unfinished:
    """``place``, ``beginning``: digests of the task file's path ("" for a pipe), and of its first tasks."""
    if folder := _folder():
        with suppress(sqlite3.Error):
            return Unfinished(folder / f"{place}-{beginning}-{secrets.token_hex(4)}.sqlite")
    return Unfinished()


def earlier_records(place: str, beginning: str) -> Iterator[Unfinished]:
    """Opens the records that have this place or this beginning. Raises CliError if one is damaged."""
    folder = _folder()
    for path in sorted(folder.glob("*-*-*.sqlite")) if folder else ():
        its_place, its_beginning, *_ = path.name.split("-")
        if its_beginning != beginning and not (place and its_place == place):
            continue
        try:
            yield Unfinished(path)
        except sqlite3.Error as error:
            if error.sqlite_errorcode == sqlite3.SQLITE_BUSY:
                note("another command is submitting this file now; this one is a submit of its own")
            elif path.exists() and path.stat().st_size:
                raise CliError(
                    f"{path}: {error}. It has the ids of an earlier submit of these tasks, which was interrupted. "
                    "To submit all of them as new tasks, delete it"
                ) from error


def _folder() -> Path | None:
    try:
        folder = Path(variable("XDG_STATE_HOME") or Path.home() / ".local" / "state", "oncekeeper", "submits")
        folder.mkdir(0o700, parents=True, exist_ok=True)
    except OSError, RuntimeError:  # containers often have no home that can be written to
        return None
    return folder
