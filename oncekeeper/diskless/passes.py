"""The list of the console's links and sessions, for a cluster of containers (console/access.py).

It has only their digests. So a copy of the database shows none of them, and cannot add one to the original's list.
"""

from __future__ import annotations

import hashlib
from contextlib import closing
from typing import Any, Final

import psycopg

from oncekeeper.log.postgresql.address import PostgresAddress, unusable
from oncekeeper.log.postgresql.connection import Connection

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS {schema}.console_passes (digest bytea PRIMARY KEY, until timestamptz NOT NULL);
"""
_ADD: Final = (
    "WITH ended AS (DELETE FROM {0}.console_passes WHERE digest IN"
    " (SELECT digest FROM {0}.console_passes WHERE until < now() FOR UPDATE SKIP LOCKED))"
    " INSERT INTO {0}.console_passes VALUES (?, now() + ?::integer * interval '1 s')"
)


class DatabasePasses:
    """PassList (console/access.py). Sign-ins are rare, so it keeps no connection."""

    def __init__(self, address: PostgresAddress) -> None:
        self._address = address

    def add(self, signed: str, lives_s: int) -> None:
        self._ask(_ADD, _digest(signed), lives_s)

    def has(self, signed: str) -> bool:
        return bool(self._ask("SELECT 1 FROM {0}.console_passes WHERE digest = ?", _digest(signed)))

    def _ask(self, statement: str, *values: object) -> list[tuple[Any, ...]]:
        try:
            with closing(Connection(self._address)) as connection:
                return connection.execute(statement.format(f'"{connection.schema}"'), values).fetchall()
        except psycopg.Error as error:
            raise unusable(self._address, error) from error


def _digest(signed: str) -> bytes:
    return hashlib.sha256(signed.encode()).digest()
