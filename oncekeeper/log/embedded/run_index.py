"""Adds the index of runs to a file that release 0.3.0 or an earlier one has made."""

from __future__ import annotations

import sqlite3
import time
from contextlib import closing
from pathlib import Path

from oncekeeper.errors import LogUnusable
from oncekeeper.log.embedded.file import OF_SUMMARIES, RUN_INDEX, connect, transaction

HOLD_S_MAX = 5.0
"""SQLite lets nobody write while it builds an index. This is half of the time for which writers wait."""
_INSTRUCTIONS = 10_000  # of SQLite, between two looks at the clock
_TRIAL = (
    f"SELECT count(*) FROM (SELECT at_ms, id FROM aside NOT INDEXED WHERE {OF_SUMMARIES} ORDER BY 1 LIMIT -1)"
)


def add_run_index(file: Path) -> None:
    """Raises LogUnusable, and then has changed nothing."""
    try:
        with closing(connect(file, create=False)) as database:
            # This read does most of the same work, and holds up nobody. It also brings the file into memory.
            _limit_time(database)
            database.execute(_TRIAL).fetchall()
            with transaction(database):
                _limit_time(database)
                database.execute(RUN_INDEX)
                database.set_progress_handler(None, 0)
    except sqlite3.Error as error:
        is_slow = getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_INTERRUPT
        why = f"that would hold up submits for more than {HOLD_S_MAX:.0f} s" if is_slow else error
        raise LogUnusable(f"{file}: {why}") from error


def _limit_time(database: sqlite3.Connection) -> None:
    until_s = time.monotonic() + HOLD_S_MAX
    database.set_progress_handler(lambda: time.monotonic() > until_s, _INSTRUCTIONS)
