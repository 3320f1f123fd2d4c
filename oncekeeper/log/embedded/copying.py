"""Copies SQLite files that other processes use, and brings the copy of a task log up to date."""

from __future__ import annotations

import os
import sqlite3
from contextlib import closing
from pathlib import Path

from oncekeeper.log.tables.aside_table import RUNS_BELOW
from oncekeeper.log.tables.retention import keys_of


def copy_database(source: Path, target: Path) -> None:
    """Copies the file as it is at one moment. Other processes can write to it meanwhile."""
    os.close(os.open(target, os.O_CREAT | os.O_WRONLY | os.O_EXCL, 0o600))
    with closing(_open(source)) as live, closing(_open(target)) as copy:
        live.backup(copy)


def add_new_tasks(source: Path, target: Path) -> None:
    """Adds to the copy of a log what was appended and parked since. The committed positions stay as they are."""
    with closing(_open(target)) as copy:
        copy.execute("ATTACH ? AS live", (f"{source.resolve().as_uri()}?mode=rw",))
        copy.execute("BEGIN IMMEDIATE")
        ends = copy.execute(
            "SELECT (partition << 44) + own.end, (partition << 44) + new.end"
            " FROM main.partitions own JOIN live.partitions new USING (partition)"
        ).fetchall()
        for low, high in ends:
            new = "FROM live.batches WHERE place >= ? AND place < ?"
            copy.execute(f"INSERT INTO main.batches SELECT * {new}", (low, high))
            for place, message in copy.execute(
                f"SELECT place, message {new} AND first_id IS NULL", (low, high)
            ).fetchall():
                copy.executemany("INSERT INTO main.keys VALUES (?, ?)", keys_of(message, place))
        copy.execute(
            "UPDATE main.partitions AS own SET end ="
            " (SELECT end FROM live.partitions new WHERE new.partition = own.partition)"
        )
        for new in (
            "place > (SELECT coalesce(max(place), 0) FROM main.aside WHERE place > 0)",
            f"place >= {RUNS_BELOW} AND place < (SELECT coalesce(min(place), 0) FROM main.aside"
            f" WHERE place < 0 AND place >= {RUNS_BELOW})",  # results
            f"place < (SELECT coalesce(min(place), {RUNS_BELOW}) FROM main.aside WHERE place < {RUNS_BELOW})",
        ):
            copy.execute(f"REPLACE INTO main.aside SELECT * FROM live.aside WHERE {new}")
        copy.execute("COMMIT")


def _open(file: Path) -> sqlite3.Connection:
    return sqlite3.connect(f"{file.resolve().as_uri()}?mode=rw", uri=True, isolation_level=None, timeout=30)
