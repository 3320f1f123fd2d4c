"""The table of marks in the database of an SQLAlchemy engine: makes it, dates it, and searches it.

If the check finds no mark, it tries to insert one, and rolls back. The insert waits if the server has not yet
finished the dead worker's transaction. Without this the check could answer False, and the transaction commit later.
It also makes sure that the table cannot have lost the mark (oncekeeper/sql/witness.py).
"""

from __future__ import annotations

import asyncio
import os
import sqlite3
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import sqlalchemy as sa
from sqlalchemy.exc import IntegrityError, SQLAlchemyError
from sqlalchemy.util import greenlet_spawn

from oncekeeper import tables
from oncekeeper.context import CurrentTask
from oncekeeper.sql import drivers
from oncekeeper.sql.database import Execute
from oncekeeper.sql.engines import begin, create_table, executor, place_of, real_transaction, with_own_pool
from oncekeeper.sql.mark_table import MarkTable, cluster_of_marks
from oncekeeper.sql.statements import first_word
from oncekeeper.sql.witness import Witness
from oncekeeper.sql.writers import our_own

POSTGRES_SCHEMA = """
    SELECT nspname FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
    WHERE c.oid = to_regclass(quote_ident(:name))"""

BUSY_TIMEOUT_MS = 30_000
"""How long a handler waits for its turn to write to an SQLite file. The driver's default of 5 s is too short for
many workers."""
APART_TIMEOUT_MS = 2_000
"""The same for a loose mark on a connection of its own. The handler itself may hold the lock."""
_BUSY_SET = "oncekeeper_busy_set"


class MarkStore:
    """Safe for threads."""

    def __init__(self, engine: sa.Engine, table: str) -> None:
        self.engine = engine
        # A schema_translate_map of the application is for its own tables, not for ours.
        self._plain = engine.execution_options(schema_translate_map=None)
        self.is_sqlite = engine.dialect.name == "sqlite"
        self._place = place_of(engine.url)
        schema, _, name = table.rpartition(".")
        self._table = tables.marks(sa.MetaData(), name, schema or None)
        self._cluster: str | None = None
        self._ready_in = 0  # pid of the process that has created or found the table
        self._witness = Witness()

    @property
    def marks(self) -> MarkTable:
        dialect = self.engine.dialect
        # Undo the escaping of percent signs, which ``executor`` does again. A colon would begin a parameter.
        name = dialect.identifier_preparer.format_table(self._table).replace("%%", "%").replace(":", r"\:")
        return MarkTable(name, dialect.name, self._cluster or "")

    def is_reached_by(self, engine: sa.Engine) -> bool:
        """Whether the engine leads to our database, as far as its address tells."""
        if engine.pool is self.engine.pool:
            return True
        is_alike = engine.dialect.name == self.engine.dialect.name
        return is_alike and self._place is not None and place_of(engine.url) == self._place

    # --- outside of tasks -------------------------------------------------------------------------------------

    def renew_witness(self) -> None:
        self.with_marks(lambda execute, marks, _: self._witness.renew(execute, marks))

    def with_marks(self, work: Callable[[Execute, MarkTable, str], object]) -> None:
        def connected(engine: sa.Engine) -> None:
            self._create(engine)
            with engine.connect() as connection:
                work(self._each_alone(connection), self.marks, str(engine.url.set(query={})))

        self._with_engine(connected)

    def has_mark(self, task: CurrentTask) -> bool | None:
        """None: the mark says that the effect is partial. Raises Undecidable if no mark proves nothing."""
        return self._with_engine(lambda engine: self._ask(task, engine))

    def kept_result(self, task: CurrentTask) -> bytes | None:
        def read(engine: sa.Engine) -> bytes | None:
            with engine.connect() as connection:
                return self.marks.result(executor(connection), task)

        return self._with_engine(read)

    def _with_engine[T](self, work: Callable[[sa.Engine], T]) -> T:
        """Calls ``work`` in a thread without an event loop. For an async engine it gets a pool of its own, because
        connections belong to the event loop that opened them."""

        def apart() -> T:
            with _apart(self.engine) as engine:
                return work(engine)

        if self.engine.dialect.is_async:
            return asyncio.run(greenlet_spawn(apart))
        with our_own():
            return work(self._plain)

    def _ask(self, task: CurrentTask, engine: sa.Engine) -> bool | None:
        self._prepare(engine)
        with engine.connect() as connection:
            if (mark := self.marks.standing(executor(connection), task)) is not None:
                return None if mark.partial else True
            connection.rollback()
            try:
                with real_transaction(connection, self._begin, commits=False):
                    self.marks.insert(executor(connection), task)
            except IntegrityError:
                return True  # the dead worker's transaction was still open, and has committed now
            execute = self._each_alone(connection)
            if not self.marks.lacks_loose_marks(execute, task):
                return None
            self._witness.vouch(execute, self.marks, task)
            return False

    # --- in tasks ---------------------------------------------------------------------------------------------

    def before_attempt(self, task: CurrentTask) -> None:
        """Raises if the database cannot be reached; the handler is not started then."""
        with our_own():
            self._before_attempt(self._plain, task)

    def before_async_attempt(self, task: CurrentTask, engine: sa.Engine) -> None:
        """Does ``before_attempt`` when the handler first uses ``engine``, which can wait for the database here."""
        if self._ready_in != os.getpid() or self._witness.is_due(task):
            with _apart(engine) as apart:
                self._before_attempt(apart, task)

    def _before_attempt(self, engine: sa.Engine, task: CurrentTask) -> None:
        self._prepare(engine)
        if self._witness.is_due(task):
            # The task may run without a witness. If it is in doubt then, the check cannot tell.
            with suppress(SQLAlchemyError, OSError), engine.connect() as connection:
                self._witness.renew(self._each_alone(connection), self.marks, task)

    def commit_loose_mark(self, task: CurrentTask) -> None:
        """Commits a loose mark on a new connection, because the handler may hold the last one of the pool. Call it
        in a thread without an event loop."""

        def insert(shared: sa.Engine) -> None:
            with _apart(shared) as engine, engine.connect() as connection:
                if self.is_sqlite:
                    drivers.run(connection.connection.dbapi_connection, _busy_timeout(APART_TIMEOUT_MS))
                with real_transaction(connection):
                    self.marks.insert_loose(executor(connection), task)

        if self._place is not None or not self.is_sqlite:  # a new connection cannot reach one in memory
            self._with_engine(insert)

    # --- the table --------------------------------------------------------------------------------------------

    def _prepare(self, engine: sa.Engine) -> None:
        """Creates the table of marks if there is none, once in each process."""
        if self._ready_in != os.getpid():
            self._create(engine)

    def _create(self, engine: sa.Engine) -> None:
        if self._cluster is None:
            self._cluster = cluster_of_marks()
        with engine.connect() as connection:
            if self._table.schema is None and not self.is_sqlite:
                # Always name the schema, because a handler may set another search_path. If the table exists
                # already, use the first schema of the search_path that has it.
                found = connection.execute(sa.text(POSTGRES_SCHEMA), {"name": self._table.name}).scalar()
                schema = found or engine.dialect.default_schema_name
                self._table = tables.marks(sa.MetaData(), self._table.name, schema)
            create_table(connection, self._table)
        self._ready_in = os.getpid()

    def _each_alone(self, connection: sa.Connection) -> Execute:
        """Returns a function that runs each statement in a transaction of its own. In SQLite, a transaction that
        has read cannot wait for its turn to write."""

        def execute(statement: str, *parameters: Mapping[str, Any]) -> Sequence[Sequence[Any]]:
            writes = first_word(statement) != "SELECT"
            with real_transaction(connection, self._begin if writes else begin, commits=writes):
                return executor(connection)(statement, *parameters)

        return execute

    def _begin(self, lent: Any) -> None:
        if self.is_sqlite:
            begin_immediate(lent)
        else:
            begin(lent)


def begin_immediate(lent: Any) -> None:
    """Takes SQLite's lock, unless a transaction has begun. If that is a deferred one, its first write waits for the
    lock instead."""
    driver = lent.dbapi_connection
    if _BUSY_SET not in lent.info:
        drivers.run(driver, _busy_timeout(BUSY_TIMEOUT_MS))
        lent.info[_BUSY_SET] = True
    if not drivers.in_transaction(driver):
        try:
            drivers.run(driver, "BEGIN IMMEDIATE")
        except sqlite3.Error as error:  # raise the same error as SQLAlchemy
            raise sa.exc.OperationalError("BEGIN IMMEDIATE", None, error) from error


def _busy_timeout(ms: int) -> str:
    return f"PRAGMA busy_timeout = {ms}"


@contextmanager
def _apart(engine: sa.Engine) -> Iterator[sa.Engine]:
    apart = with_own_pool(engine)
    try:
        with our_own():
            yield apart
    finally:
        apart.dispose()
