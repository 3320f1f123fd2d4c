"""Counts a node's failed attempts in its history file, by hour, cause and handler.

A *cause* is what similar errors have in common (worker/causes.py). The table ``causes`` has the title and place of
each, and ``cause_hours`` the counts (file_tables.py). The transaction that stores attempts also counts them, so
each counts once, and no query has to count rows of ``attempts``.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence

from oncekeeper.node.history.file_tables import storable
from oncekeeper.node.history.model import GAVE_UP, Attempt, CauseHour
from oncekeeper.node.history.sealed_texts import SealedTexts
from oncekeeper.worker.causes import Cause

HOUR_MS = 3_600_000


class CauseTables:
    """The counts in one connection to the history file. The caller begins and commits the transactions."""

    def __init__(self, db: sqlite3.Connection, texts: SealedTexts) -> None:
        self._db = db
        self._texts = texts  # encrypts the titles

    def count(self, failures: Sequence[Attempt]) -> None:
        """Adds attempts, each of which must have a cause."""
        causes: dict[str, Cause] = {}
        hours: dict[tuple[int, str, str], tuple[int, int, int, int]] = {}
        for one in failures:
            assert one.cause is not None
            causes[one.cause.id] = one.cause
            place = one.ended_ms // HOUR_MS * HOUR_MS, one.cause.id, one.handler
            failed, gave_up, first_ms, last_ms = hours.get(place, (0, 0, one.ended_ms, one.ended_ms))
            hours[place] = (
                failed + len(one.ids),
                gave_up + len(one.ids) * (one.ending in GAVE_UP),
                min(first_ms, one.ended_ms),
                max(last_ms, one.ended_ms),
            )
        self._db.executemany(
            "INSERT OR IGNORE INTO causes (id, title, place) VALUES (?, ?, ?)",
            [
                (cause.id, self._texts.seal(storable(cause.title)), storable(cause.place))
                for cause in causes.values()
            ],
        )
        self._db.executemany(
            "INSERT INTO cause_hours VALUES (?, ?, ?, ?, ?, ?, ?)"
            " ON CONFLICT (hour_ms, cause, handler) DO UPDATE SET"
            " failed = failed + excluded.failed, gave_up = gave_up + excluded.gave_up,"
            " first_ms = min(first_ms, excluded.first_ms), last_ms = max(last_ms, excluded.last_ms)",
            [(*place, *counts) for place, counts in hours.items()],
        )

    def forget(self, before_ms: int) -> None:
        """Deletes the counts of hours from which no attempts are left."""
        if self._db.execute("DELETE FROM cause_hours WHERE hour_ms <= ?", (before_ms - HOUR_MS,)).rowcount:
            self._db.execute("DELETE FROM causes WHERE id NOT IN (SELECT cause FROM cause_hours)")

    def forget_timeless(self) -> None:
        """Deletes the counts of failures that earlier releases stored without a time."""
        self._db.execute("DELETE FROM cause_hours WHERE hour_ms = 0")

    def hours(self, since_ms: int) -> list[CauseHour]:
        """Returns the failures by cause since the beginning of that hour."""
        rows = self._db.execute(
            "SELECT cause, title, place, handler, hour_ms, failed, gave_up, first_ms, last_ms"
            " FROM cause_hours JOIN causes ON causes.id = cause WHERE hour_ms > ?",
            (since_ms - HOUR_MS,),
        )
        return [
            CauseHour(Cause(cause, self._texts.show(title), place), *rest)
            for cause, title, place, *rest in rows
        ]
