"""One of Django's databases, as the outbox and the marks use it."""

from __future__ import annotations

import logging
import math
import os
import re
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import lru_cache
from typing import Any

from django.db import Error, connections, transaction

from oncekeeper.databases import (
    FORMATS_TABLE,
    OUTBOX_TABLE,
    SILENT_S,
    Execute,
    check_format,
    drivers,
    our_own,
)
from oncekeeper.django.conf import pool_size, vendor_of
from oncekeeper.django.isolation import guard_database, is_for_this_test, is_testing
from oncekeeper.django.loops import in_djangos_thread
from oncekeeper.django.mysql import lack_in_database
from oncekeeper.errors import OncekeeperError

LOOK_AGAIN_S = 2.0  # at a database of MySQL that has no outbox yet

_log = logging.getLogger("oncekeeper.django")


class DjangoDatabase:
    """A UserDatabase. It asks Django for the connection each time, because each thread has its own."""

    def __init__(self, alias: str) -> None:
        self.alias = alias
        self.dialect = vendor_of(alias)
        self._lack: str | None = None
        """MySQL: why it had no outbox at the last look; "": it has one; None: nobody has looked."""
        self._looked_s = -math.inf

    def has_outbox(self, may_be_late: bool = True) -> bool:
        """Whether submits go through this database. Only MySQL may be named without having one
        (oncekeeper/django/mysql.py)."""
        if self.dialect != "mysql":
            return True
        if is_testing() and not is_for_this_test(self.alias):
            return False
        if self._lack != "" and not (may_be_late and time.monotonic() < self._looked_s + LOOK_AGAIN_S):
            in_djangos_thread(self._look)
        return self._lack == ""

    def _look(self) -> None:
        with self.borrowed():
            try:
                lack = lack_in_database(self.connection)
            except Error:
                self._close()  # so that the next look gets a new connection
                raise
        if lack and lack != self._lack:
            _log.warning("the database %r has no outbox, so a crash can lose a task: %s", self.alias, lack)
        self._lack = lack
        self._looked_s = time.monotonic()

    @property
    def connection(self) -> Any:
        guard_database(connection := connections[self.alias])
        return connection

    @property
    def file(self) -> str | None:
        name = str(self.connection.settings_dict["NAME"])
        is_file = self.dialect == "sqlite" and name != ":memory:" and not name.startswith("file:")
        return os.path.realpath(name) if is_file else None

    def execute(self, statement: str, *parameters: Mapping[str, Any]) -> Sequence[Sequence[Any]]:
        if self.dialect == "mysql":
            statement = statement.replace('"', "`")
        with our_own(), self.connection.cursor() as cursor:
            if len(parameters) > 1:
                cursor.executemany(_for_django(statement), parameters)
                return ()
            cursor.execute(_for_django(statement), parameters[0] if parameters and parameters[0] else None)
            return cursor.fetchall() if cursor.description else ()

    def check_table(self, table: str) -> None:
        """Raises OncekeeperError if one of our tables is missing, has a newer format, or cannot be written."""
        tables = self.connection.introspection.table_names()
        if self.dialect == "sqlite" and drivers.sqlite_autocommit(self.connection.connection) is not None:
            raise OncekeeperError(
                f"the database {self.alias!r} sets sqlite3's autocommit, with which Django's transactions do not "
                "commit: remove it from the OPTIONS"
            )
        if table not in tables:
            raise OncekeeperError(
                f"the table {table} is missing: run `manage.py migrate --database {self.alias}`"
            )
        if FORMATS_TABLE in tables:
            query = f"SELECT format FROM {FORMATS_TABLE} WHERE name = :name"
            for (found,) in self.execute(query, {"name": table}):
                check_format(table, found)

    def prepare(self) -> None:
        with self._kept():
            self.check_table(OUTBOX_TABLE)

    @contextmanager
    def transaction(self, writes: bool = True) -> Iterator[Execute]:
        is_outermost = not self.connection.in_atomic_block  # it is not in a TestCase
        with self._kept(), transaction.atomic(self.alias) if writes else nullcontext():
            if writes and is_outermost and self.dialect == "postgresql":
                self.execute("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
            if writes and is_outermost and self.dialect == "mysql" and not is_testing():
                self.execute(f"SET SESSION wait_timeout = {SILENT_S:.0f}")
            yield self.execute

    def read(
        self, statement: str, parameters: Mapping[str, Any], is_apart: bool = False
    ) -> Sequence[Sequence[Any]]:
        # With a savepoint, so that an error does not break the caller's transaction.
        with (
            self.borrowed(),
            transaction.atomic(self.alias) if self.connection.in_atomic_block else nullcontext(),
        ):
            return self.execute(statement, parameters)

    @contextmanager
    def borrowed(self) -> Iterator[None]:
        """Closes this thread's connection after the block, unless it was open before."""
        was_open = self.connection.connection is not None
        try:
            yield
        finally:
            if not was_open:
                self._close()

    @contextmanager
    def _kept(self) -> Iterator[None]:
        """Keeps the connection after the block, unless it may be broken, or belongs to a pool."""
        try:
            yield
        except Exception:
            self._close()
            raise
        if pool_size(self.alias):
            self._close()

    def _close(self) -> None:
        if not (connection := connections[self.alias]).in_atomic_block:
            with suppress(Error):  # it is lost already
                connection.close()


@lru_cache(64)
def _for_django(statement: str) -> str:
    return re.sub(r":([a-z_]\w*)", r"%(\1)s", statement)
