"""Finds the rows of the history that are about a task, although one row may be about many tasks.

There are two small tables for attempts and two for events: ``*_runs`` (first, count) for ids that are numbers, and
``*_keys`` for keyed ids. A *run* is some consecutive numbers. No stored run is longer than RUN_MAX, so all runs
that contain an id begin at most RUN_MAX below it. One short range scan finds them, also if runs overlap. The
history in PostgreSQL cuts its runs in the same way.

``table`` is "attempts" or "events". The caller begins and commits the transactions.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator

from oncekeeper.dedup.ids import Ids, TaskId

RUN_MAX = 4096


def add(db: sqlite3.Connection, table: str, rows: list[tuple[int, Ids]]) -> None:
    """``rows``: the number of each new row, and its ids."""
    db.executemany(
        f"INSERT OR IGNORE INTO {table}_runs (first, count, row) VALUES (?, ?, ?)",
        [(first, count, row) for row, ids in rows for first, count in short_runs(ids)],
    )
    keys = [(key, row) for row, ids in rows for key in ids.keys]
    db.executemany(f"INSERT OR IGNORE INTO {table}_keys (key, row) VALUES (?, ?)", keys)


def remove(db: sqlite3.Connection, table: str, rows: list[tuple[int, Ids]]) -> None:
    """Undoes ``add``."""
    db.executemany(
        f"DELETE FROM {table}_runs WHERE first = ? AND row = ?",
        [(first, row) for row, ids in rows for first, _ in short_runs(ids)],
    )
    db.executemany(
        f"DELETE FROM {table}_keys WHERE key = ? AND row = ?",
        [(key, row) for row, ids in rows for key in ids.keys],
    )


def query_for(table: str, task_id: TaskId) -> tuple[str, tuple[int | bytes, ...]]:
    """Returns the query for the numbers of the rows with this id, and its values."""
    if isinstance(task_id, int):
        query = f"SELECT row FROM {table}_runs WHERE first BETWEEN ? AND ? AND first + count > ?"
        return query, (task_id - RUN_MAX + 1, task_id, task_id)
    return f"SELECT row FROM {table}_keys WHERE key = ?", (task_id,)


def short_runs(ids: Ids) -> Iterator[tuple[int, int]]:
    """Yields the runs in pieces of at most RUN_MAX."""
    for start, count in ids.runs:
        for at in range(0, count, RUN_MAX):
            yield start + at, min(RUN_MAX, count - at)
