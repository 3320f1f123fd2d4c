"""Adds to the stored list's note what only PostgreSQL knows (oncekeeper/log/postgresql/origin.py)."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import TypeVar

import psycopg

from oncekeeper.log.former_data import FormerData
from oncekeeper.log.port import TaskLog
from oncekeeper.log.postgresql.address import unusable
from oncekeeper.log.postgresql.connection import Connection
from oncekeeper.log.postgresql.log import PostgresLog
from oncekeeper.log.postgresql.origin import first_id, read_former_data
from oncekeeper.node.diskless.node import StoredNote

T = TypeVar("T")


class DatabaseNote(StoredNote):
    def former_data(self, log: TaskLog) -> FormerData | None:
        origin = self.replica.unused_origin
        data = _ask(log, lambda connection: read_former_data(connection, origin))
        return data and replace(data, recovery_ms=self.replica.restored_ms)

    def first_id(self, log: TaskLog, allocated: int) -> int:
        return _ask(log, lambda connection: first_id(connection, allocated))


def _ask(log: TaskLog, question: Callable[[Connection], T]) -> T:
    assert isinstance(log, PostgresLog)
    try:
        return question(log.open())
    except psycopg.Error as error:
        log.close()
        raise unusable(log.address, error) from error
