"""Adds to the stored list's note what only PostgreSQL knows (oncekeeper/log/postgresql/origin.py)."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import psycopg

from oncekeeper.log.former_data import FormerData
from oncekeeper.log.port import TaskLog
from oncekeeper.log.postgresql.address import unusable
from oncekeeper.log.postgresql.connection import Connection
from oncekeeper.log.postgresql.log import PostgresLog
from oncekeeper.log.postgresql.origin import first_id, read_former_data
from oncekeeper.node.diskless.lost_times import read_lost_times, record_lost_time
from oncekeeper.node.diskless.mode import StoredNote
from oncekeeper.node.telemetry.lost_commits import LostCommits
from oncekeeper.raft.ledger.ledger import Ledger


class DatabaseNote(StoredNote):
    def former_data(self, log: TaskLog) -> FormerData | None:
        """Every recovery asks this, so it also stores for people which commits may be lost."""
        ledger = self.replica.machine
        assert isinstance(ledger, Ledger)
        if restored_ms := self.replica.restored_ms:
            ask_database(
                log, partial(record_lost_time, ledger_ms=ledger.database_ms, restored_ms=restored_ms)
            )
        origin = self.replica.unused_origin
        data = ask_database(log, lambda connection: read_former_data(connection, origin))
        return data and replace(data, recovery_ms=self.replica.restored_ms)

    def first_id(self, log: TaskLog, allocated: int) -> int:
        return ask_database(log, lambda connection: first_id(connection, allocated))

    def lost_times(self, log: TaskLog) -> list[LostCommits]:
        return ask_database(log, read_lost_times)


def ask_database[T](log: TaskLog, question: Callable[[Connection], T]) -> T:
    assert isinstance(log, PostgresLog)
    try:
        return question(log.open())
    except psycopg.Error as error:
        log.close()
        raise unusable(log.address, error) from error
