"""The outbox (oncekeeper/sql/outbox.py) of an application that names its database by an engine of SQLAlchemy."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import sqlalchemy as sa
from sqlalchemy import event, orm
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.schema import CreateTable
from sqlalchemy.util import await_only, greenlet_spawn

from oncekeeper import tables
from oncekeeper.errors import InvalidTask, SubmitFailed
from oncekeeper.sql.database import Execute
from oncekeeper.sql.drivers import commits_at_once
from oncekeeper.sql.engines import (
    check_dialect,
    create_table,
    executor,
    inner,
    is_autocommit,
    opened,
    place_of,
    real_transaction,
    with_own_pool,
)
from oncekeeper.sql.outbox import POLL_S, DatabaseOutbox
from oncekeeper.sql.outbox_order import in_order_of_calls, overtaking, take_out
from oncekeeper.sql.outbox_table import TABLE, insert_rows
from oncekeeper.sql.writers import our_own
from oncekeeper.submits.held import Submit
from oncekeeper.submits.insertions import Inserted

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

    from oncekeeper.client import Client
    from oncekeeper.handlers import Handler


WHICH = {
    # No two servers start in the same microsecond, and every user may ask this.
    "postgresql": "SELECT CAST(pg_postmaster_start_time() AS text), CAST(current_database() AS text)",
    "sqlite": "SELECT file FROM pragma_database_list WHERE name = 'main'",
}
"""For each dialect, a query whose answer identifies the database."""
HAS_TABLE = {
    "postgresql": f"SELECT 1 WHERE to_regclass('{TABLE}') IS NOT NULL",
    "sqlite": f"SELECT 1 FROM pragma_table_info('{TABLE}')",
}

_log = logging.getLogger("oncekeeper.outbox")


class EngineOutbox(DatabaseOutbox):
    """``database``: an engine of SQLAlchemy, or a URL. Only the nodes use it: ``submit_in`` uses the caller's own
    transaction. It is also its own UserDatabase."""

    def __init__(
        self, app: str, database: sa.Engine | AsyncEngine | str, handlers: Mapping[str, Handler] | None = None
    ) -> None:
        engine = inner(opened(database))
        check_dialect(engine, "submit_in")
        is_postgres = engine.dialect.name == "postgresql"
        self._engine = engine
        self._place = place_of(engine.url)  # now, because a relative path says nothing after a chdir
        self._also_ours: set[str] = set()  # other addresses that lead to the same database
        self._has_table = False
        self.table = tables.outbox(sa.MetaData())
        # A schema_translate_map of the application is for its own tables. SQLAlchemy has no public way to say so.
        self.table._use_schema_map = False
        self._row = type("OutboxRow", (), {})
        orm.registry().map_imperatively(self._row, self.table)
        # Only now is it known which connection a Session uses.
        event.listen(self._row, "before_insert", lambda mapper, connection, row: self._check(connection))
        self.engine = engine
        self.dialect = engine.dialect.name
        self.file = None if is_postgres else self._place
        super().__init__(app, [self], {} if handlers is None else handlers)

    # --- submitting -------------------------------------------------------------------------------------------

    def put(self, transaction: Any, rows: Sequence[Mapping[str, Any]]) -> None:
        if isinstance(transaction, sa.Connection):
            self._check(transaction)
            insert_rows(executor(transaction), rows)
        elif callable(getattr(transaction, "get_bind", None)):  # Session, AsyncSession, scoped_session
            for values in rows:
                row = self._row()
                for name, value in values.items():
                    setattr(row, name, value)
                transaction.add(row)
        elif callable(getattr(transaction, "run_sync", None)):
            raise InvalidTask(
                "transaction",
                "is an AsyncConnection: await connection.run_sync(lambda each: task.submit_in(each, …))",
            )
        elif inspect.iscoroutinefunction(getattr(transaction, "commit", None)):
            raise InvalidTask(
                "transaction", "belongs to an asynchronous driver: use an AsyncSession of SQLAlchemy instead"
            )
        elif callable(getattr(transaction, "cursor", None)):
            self._put_by_cursor(transaction, rows)
        else:
            raise InvalidTask(
                "transaction",
                "must be a Session or Connection of SQLAlchemy, Django's connection, or one of a database driver, "
                f"not {type(transaction).__name__}",
            )

    def _put_by_cursor(self, connection: Any, rows: Sequence[Mapping[str, Any]]) -> None:
        """``connection``: of Django, or of a driver that follows PEP 249."""
        vendor = getattr(connection, "vendor", "")  # Django's
        if vendor and not connection.in_atomic_block:
            raise _no_transaction("use `with transaction.atomic():`")
        if not vendor and commits_at_once(connection):
            raise _no_transaction("its autocommit is on, so it needs a BEGIN")
        self._need_table(partial(_by_cursor, connection))
        placeholder = "?" if type(connection).__module__.partition(".")[0] == "sqlite3" else "%s"
        for values in rows:
            names = ", ".join(f'"{name}"' for name in values)
            placeholders = ", ".join([placeholder] * len(values))
            _by_cursor(
                connection, f"INSERT INTO {TABLE} ({names}) VALUES ({placeholders})", tuple(values.values())
            )

    def put_owned(
        self,
        client: Callable[[], Client],
        connection: sa.Connection,
        submits: list[Submit],
        inserted: list[Inserted],
    ) -> list[Submit]:
        """Inserts what a handler has submitted, in the handler's transaction, and returns what was inserted. Does
        nothing if the outbox is in another database. ``inserted``: the handler's calls of ``submit_in``."""
        engine = connection.engine
        if engine.pool is not self._engine.pool and (self._place or "") != place_of(engine.url):
            return []
        execute = executor(connection)
        submitted: list[Submit] = []
        for moved_rows, held in in_order_of_calls(take_out(execute, overtaking(inserted, submits)), submits):
            taken, rows = self.rows_of_owned(client(), held)
            insert_rows(execute, [*moved_rows, *rows])
            submitted += taken
        return submitted

    def _check(self, connection: sa.Connection) -> None:
        """Raises InvalidTask if this connection commits at once, or leads to a database that no node reads.
        Raises SubmitFailed if the table is missing."""
        if is_autocommit(connection) or commits_at_once(connection.connection.dbapi_connection):
            raise _no_transaction("it is in AUTOCOMMIT mode")
        there = place_of(connection.engine.url)
        ours = self._place
        if there and ours and there != ours and there not in self._also_ours:
            if not self._is_ours(connection):
                raise InvalidTask(
                    "transaction",
                    f"leads to the database {there}, but the nodes look into {ours}, as App(..., outbox=...) says. "
                    "If both are the same, let this program connect to both, or write the same address. "
                    "A Session with binds also needs an engine for all other tables: Session(engine, binds=...)",
                )
            self._also_ours.add(there)
        self._need_table(executor(connection))

    def _need_table(self, execute: Execute) -> None:
        """Raises SubmitFailed if there is no table, before an INSERT breaks the caller's transaction. In a test it
        creates the table in that transaction: another one might wait for the caller's lock."""
        if self.move_in_test or not self._has_table:
            self._has_table = bool(execute(HAS_TABLE[self.dialect]))
        if self._has_table:
            return
        if not self.move_in_test:
            raise SubmitFailed(
                f"the table {TABLE} is missing: create it with `oncekeeper tables MODULE:APP`, or by a migration "
                "that knows oncekeeper.tables.metadata"
            )
        execute(str(CreateTable(self.table).compile(dialect=self._engine.dialect)))

    def _is_ours(self, connection: sa.Connection) -> bool:
        """Whether the connection leads to the outbox's database. One database can have many addresses, for example
        PgBouncer's."""
        if connection.dialect.name != self._engine.dialect.name:
            return False
        which = WHICH[connection.dialect.name]
        apart = self._apart()
        try:
            # Ask the outbox's database first: if that fails, the caller's transaction is untouched.
            with apart.connect() as other:
                ours = other.exec_driver_sql(which).one()
            return bool(connection.exec_driver_sql(which).one() == ours)
        except (SQLAlchemyError, OSError) as error:
            _log.warning("the database of App(..., outbox=...) cannot be asked which it is: %s", error)
            return False
        finally:
            apart.dispose()

    def _apart(self) -> sa.Engine:
        return with_own_pool(self._engine)

    def create(self) -> None:
        self._blocking(super().create)

    def move(self, client: Client) -> int:
        return self._blocking(partial(super().move, client))

    def _blocking[T](self, work: Callable[[], T]) -> T:
        """Calls ``work``, which uses our engine. An async engine needs an event loop for that, and connections that
        belong to this loop."""
        if not self._engine.dialect.is_async:
            return work()

        def apart() -> T:
            shared = self._engine
            self._engine = self._apart()
            try:
                return work()
            finally:
                self._engine.dispose()
                self._engine = shared

        return _on_own_loop(apart)

    def serve(self, client: Client) -> None:
        if self._engine.dialect.is_async:
            self._engine = self._apart()
            asyncio.run(greenlet_spawn(self._serve, client, lambda: await_only(asyncio.sleep(POLL_S))))
        else:
            super().serve(client)

    # --- UserDatabase -----------------------------------------------------------------------------------------

    def prepare(self) -> None:
        with our_own(), self._engine.connect() as connection:
            create_table(connection, self.table)

    @contextmanager
    def transaction(self, writes: bool = True) -> Iterator[Execute]:
        # With autocommit a row would be lost if its task cannot be stored. SQLAlchemy's option isolation_level
        # would turn that off for the application, too, because it does not restore what it has not set.
        with our_own(), self._engine.connect() as connection, real_transaction(connection, commits=writes):
            if writes and self.dialect == "postgresql":
                connection.exec_driver_sql("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
            yield executor(connection)

    def read(
        self, statement: str, parameters: Mapping[str, Any], is_apart: bool = False
    ) -> Sequence[Sequence[Any]]:
        def apart() -> Sequence[Sequence[Any]]:
            engine = self._apart()
            try:
                return rows_of(engine)
            finally:
                engine.dispose()

        def rows_of(engine: sa.Engine) -> Sequence[Sequence[Any]]:
            with engine.connect() as connection:
                return executor(connection)(statement, parameters)

        if self._engine.dialect.is_async:
            return _on_own_loop(apart)
        return apart() if is_apart else rows_of(self._engine)


def _on_own_loop[T](work: Callable[[], T]) -> T:
    with ThreadPoolExecutor(1) as thread:  # the calling thread may have an event loop already
        return thread.submit(lambda: asyncio.run(greenlet_spawn(work))).result()


def _by_cursor(connection: Any, statement: str, *parameters: Any) -> Sequence[Sequence[Any]]:
    cursor = connection.cursor()
    try:
        cursor.execute(statement, *parameters)
        return cursor.fetchall() if cursor.description else ()
    finally:
        cursor.close()


def _no_transaction(why: str) -> InvalidTask:
    return InvalidTask("transaction", f"has not begun, so the task would exist in any case: {why}")
