"""Tasks that exist exactly if the user's own transaction commits (``task.submit_in``).

``submit_in`` inserts a row into a table of the user's database. After the commit the nodes' workers move the row
into the task log: they delete it and store the task, and commit the deletion last. If a worker dies in between, the
row is moved again, under the same key. The cluster runs each key once.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import time
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, TypeVar

import sqlalchemy as sa
from sqlalchemy import event, orm
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.util import await_only, greenlet_spawn

from oncekeeper.dedup.ids import NO_IDS, Ids
from oncekeeper.errors import InvalidTask
from oncekeeper.host.systems import try_lock, unlock
from oncekeeper.sql.engines import (
    check_dialect,
    commits_at_once,
    create_table,
    inner,
    is_autocommit,
    opened,
    place_of,
)
from oncekeeper.sql.outbox_look import LOOKED_AT, OutboxLook, OutboxRows, first_line
from oncekeeper.sql.outbox_rows import DEPENDENT, GROUP, Entry, row_of, rows_of_group, store_rows
from oncekeeper.submits.owned import Submit, batches_of
from oncekeeper.submits.owned_records import submitted_at

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

    from oncekeeper.client import Client
    from oncekeeper.handlers import Handler

T = TypeVar("T")

TABLE = "oncekeeper_outbox"
ROWS = 2_000  # moved in one transaction
BODIES_BYTES = 8 << 20  # the most in one transaction, not counting its last row
LOOK_S = 0.05
"""The pause between two queries for new rows. PostgreSQL's NOTIFY would be quicker. But it holds one lock for the
whole server until the commit, so all transactions that submit tasks would commit one after the other."""
AGAIN_S = 1.0  # after an error
SILENT_S = 120.0
"""PostgreSQL ends the transaction of a worker that is suspended for so long. Otherwise that transaction would keep
its rows locked against the other workers, and hold up VACUUM in the whole database. A worker that only waits for
the task log gives up earlier."""
OLD_SIZE_REFUSAL = " bytes, the most is 262144: pass a reference instead"
"""Workers of release 0.1.0 refuse large rows with these words, also during an upgrade. This release moves such rows
anyway."""
WHICH = {
    # No two servers start in the same microsecond, and every user may ask this.
    "postgresql": "SELECT CAST(pg_postmaster_start_time() AS text), CAST(current_database() AS text)",
    "sqlite": "SELECT file FROM pragma_database_list WHERE name = 'main'",
}
"""For each dialect, a query whose answer identifies the database."""

_log = logging.getLogger("oncekeeper.outbox")


class DatabaseOutbox:
    """``database``: an engine of SQLAlchemy, or a URL. Only the nodes use it: ``submit_in`` uses the caller's own
    transaction. ``handlers``: those of the application, by name."""

    def __init__(
        self, app: str, database: sa.Engine | AsyncEngine | str, handlers: Mapping[str, Handler] | None = None
    ) -> None:
        self._app = app
        self._handlers = {} if handlers is None else handlers
        engine = inner(opened(database))
        check_dialect(engine, "submit_in")
        # Our transactions need their own isolation level. With AUTOCOMMIT a row would be lost if the task cannot be
        # stored.
        is_postgres = engine.dialect.name == "postgresql"
        self._level = "READ COMMITTED" if is_postgres else "SERIALIZABLE"
        self._engine: sa.Engine = engine.execution_options(isolation_level=self._level)
        self._place = place_of(engine.url)  # now, because a relative path says nothing after a chdir
        self._trouble = ""  # the error that keeps rows from being moved
        self._also_ours: set[str] = set()  # other addresses that lead to the same database
        columns: list[sa.Column[Any]] = [
            sa.Column("number", sa.BigInteger().with_variant(sa.Integer, "sqlite"), primary_key=True),
            sa.Column("app", sa.String(200), nullable=False),
            sa.Column("handler", sa.String(200), nullable=False),
            sa.Column("queue", sa.String(200), nullable=False),
            sa.Column("task_key", sa.Text, nullable=False),
            sa.Column("body", sa.Text, nullable=False),
            sa.Column("ttr_ms", sa.BigInteger, nullable=False),
            sa.Column("due_ms", sa.BigInteger, nullable=False),
            sa.Column("then", sa.String(20), nullable=False),
            sa.Column("traceparent", sa.String(100), nullable=False),
            # Why the cluster did not take the task. Such rows stay until a person deletes them.
            sa.Column("refused", sa.Text),
        ]
        self.table = sa.Table(TABLE, sa.MetaData(), *columns)
        # A schema_translate_map of the application is for its own tables. SQLAlchemy has no public way to say so.
        self.table._use_schema_map = False
        self._row = type("OutboxRow", (), {})
        orm.registry().map_imperatively(self._row, self.table)
        # Only now is it known which connection a Session uses.
        event.listen(self._row, "before_insert", lambda mapper, connection, row: self._check(connection))
        number, size = self.table.c.number, sa.func.octet_length(self.table.c.body).label("size")
        is_open = sa.or_(self.table.c.refused.is_(None), self.table.c.refused.contains(OLD_SIZE_REFUSAL))
        is_wanted = self.table.c.app.in_((app, app + DEPENDENT, app + GROUP)), is_open
        self._read = sa.select(self.table).where(*is_wanted).order_by(number).limit(ROWS)
        sizes = sa.select(number, size).where(*is_wanted).order_by(number).limit(ROWS)
        free = sizes.with_for_update(skip_locked=True).subquery()
        before = sa.func.sum(free.c.size).over(order_by=free.c.number) - free.c.size
        summed = sa.select(free.c.number, before.label("before")).subquery()
        some = sa.select(summed.c.number).where(summed.c.before < BODIES_BYTES)
        self._take = self.table.delete().where(number.in_(some)).returning(self.table)
        is_earlier = number < sa.bindparam("last"), self.table.c.task_key.in_(sa.bindparam("keys"))
        self._earlier = sa.select(self.table).where(*is_wanted, *is_earlier)
        self._drop = self.table.delete().where(
            number == sa.bindparam("at"), self.table.c.task_key == sa.bindparam("key")
        )

    # --- submitting -------------------------------------------------------------------------------------------

    def put(
        self,
        transaction: Any,
        entry: Entry,
        after: Ids = NO_IDS,
        if_fails: str = "",
        submitted_ms: int = 0,
        tracestate: str = "",
        priority: int | None = None,
    ) -> None:
        """Inserts the task in the caller's transaction. Raises InvalidTask if no transaction has begun."""
        values = self._values(entry, after, if_fails, submitted_ms, tracestate, priority)
        if "\0" in values["task_key"]:
            raise InvalidTask("key", "must have no NUL character, because databases cannot store it")
        if isinstance(transaction, sa.Connection):
            self._check(transaction)
            transaction.execute(self.table.insert().values(values))
        elif callable(getattr(transaction, "get_bind", None)):  # Session, AsyncSession, scoped_session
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
            _put_by_cursor(transaction, values)
        else:
            raise InvalidTask(
                "transaction",
                "must be a Session or Connection of SQLAlchemy, Django's connection, or one of a database driver, "
                f"not {type(transaction).__name__}",
            )

    def put_owned(
        self, client: Callable[[], Client], connection: sa.Connection, submits: list[Submit]
    ) -> list[Submit]:
        """Inserts what a handler has submitted, in the handler's transaction, and returns it.

        Leaves out tasks for other clusters, and large groups without keys if the log has notes of them. Does
        nothing if the outbox is in another database."""
        ours = client()
        submitted = [
            each
            for each in submits
            # The client of another application may lead to our cluster, too.
            if each.client is ours or each.client.cluster_id == ours.cluster_id != ""
            if all(batch.keys for batch in each.batches) or each.note is None
        ]
        engine = connection.engine
        is_here = engine.pool is self._engine.pool or (self._place or "") == place_of(engine.url)
        if not submitted or not is_here:
            return []
        batches = submitted_at(batches_of(submitted), ours.wall_ms())
        rows = [
            row
            for each in batches
            if not each.keys
            for row in rows_of_group(self._app, ours.cluster_id, each)
        ]
        rows += [
            self._values(
                (
                    self._app,
                    batch.handler,
                    batch.queue,
                    batch.keys[at],
                    body.decode(),
                    batch.ttr_ms,
                    batch.due_ms,
                    batch.then,
                    batch.traceparent,
                ),
                batch.after,
                batch.if_fails,
                ours.wall_ms(),
                batch.tracestate,
                batch.priority,
            )
            for batch in batches
            if batch.keys
            for at, body in enumerate(batch.bodies)
        ]
        connection.execute(self.table.insert(), rows)
        return submitted

    def _values(
        self,
        entry: Entry,
        after: Ids,
        if_fails: str,
        submitted_ms: int,
        tracestate: str,
        priority: int | None,
    ) -> dict[str, Any]:
        """Only the row of a task that may expire has the time of its submit. The other rows stay plain, and more of
        them share one write to the log."""
        handler = self._handlers.get(entry[1])
        may_expire = handler is None or handler.expires_ms
        return row_of(entry, after, if_fails, submitted_ms if may_expire else 0, tracestate, priority)

    def _check(self, connection: sa.Connection) -> None:
        """Raises InvalidTask if this connection commits at once, or leads to a database that no node reads."""
        if is_autocommit(connection) or commits_at_once(connection.connection.driver_connection):
            raise _no_transaction("it is in AUTOCOMMIT mode")
        there, ours = place_of(connection.engine.url), self._place
        if there and ours and there != ours and there not in self._also_ours:
            if not self._is_ours(connection):
                raise InvalidTask(
                    "transaction",
                    f"leads to the database {there}, but the nodes look into {ours}, as App(..., outbox=...) says. "
                    "If both are the same, let this program connect to both, or write the same address. "
                    "A Session with binds also needs an engine for all other tables: Session(engine, binds=...)",
                )
            self._also_ours.add(there)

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
        """Returns an engine for the same database that shares no connection with the application's. Connections of
        an async driver belong to the event loop that has opened them."""
        engine = sa.Engine(self._engine.pool.recreate(), self._engine.dialect, self._engine.url)
        return engine.execution_options(isolation_level=self._level)

    # --- moving -----------------------------------------------------------------------------------------------

    def create(self) -> None:
        with self._engine.connect() as connection:
            create_table(connection, self.table)

    def move(self, client: Client) -> int:
        """Moves rows into the task log, and returns how many. Raises an error if the database or the cluster cannot
        be reached; then no row is lost."""
        if self._engine.dialect.name == "sqlite":
            return self._move_without_lock(client)
        with self._engine.begin() as connection:
            connection.exec_driver_sql(
                f"SET LOCAL idle_in_transaction_session_timeout = {SILENT_S * 1000:.0f}"
            )
            rows = connection.execute(self._take).all()
            if rows:
                # Another node may be moving an earlier row with one of these keys. That row decides the task's
                # options, so store it first, too.
                last, keys = max(row.number for row in rows), [row.task_key for row in rows]
                earlier = connection.execute(self._earlier, {"last": last, "keys": keys}).all()
                self._keep(connection, rows, store_rows(client, (*earlier, *rows), self._handlers))
        return len(rows)

    def _move_without_lock(self, client: Client) -> int:
        """Moves rows without holding SQLite's only write lock while the tasks are stored, because the application
        needs that lock."""
        with _alone(self._place) as is_alone:
            if not is_alone:
                return 0
            with self._engine.connect() as connection:
                rows: list[Any] = []
                found, size = connection.execute(self._read), 0
                while size < BODIES_BYTES and (row := found.fetchone()) is not None:
                    rows.append(row)
                    size += len(row.body)
                found.close()
            if not rows:
                return 0
            refused = store_rows(client, rows, self._handlers)
            with self._engine.begin() as connection:
                # SQLite uses a number again when its row is gone. So the number alone could be that of a new row.
                connection.execute(self._drop, [{"at": row.number, "key": row.task_key} for row in rows])
                self._keep(connection, rows, refused)
        return len(rows)

    def _keep(self, connection: sa.Connection, rows: Sequence[Any], refused: Mapping[int, str]) -> None:
        for row in rows:
            if (reason := refused.get(row.number)) is not None:
                _log.error("the outbox keeps a task of %s that cannot be submitted: %s", row.handler, reason)
                connection.execute(self.table.insert().values({**row._mapping, "refused": reason}))

    def serve(self, client: Client) -> None:
        """Moves rows until this process ends. Call it in a thread of its own."""
        if self._engine.dialect.is_async:
            self._engine = self._apart()
            asyncio.run(greenlet_spawn(self._serve, client, lambda: await_only(asyncio.sleep(LOOK_S))))
        else:
            self._serve(client, lambda: time.sleep(LOOK_S))

    def _serve(self, client: Client, pause: Callable[[], object]) -> None:
        while True:
            try:
                self.create()
                while True:
                    while self.move(client):
                        pass
                    if self._trouble:
                        _log.info("tasks are taken from the outbox again")
                        self._trouble = ""
                    pause()
            except Exception as error:  # noqa: BLE001 - it is logged; if this thread ended, the rows would wait for ever
                if str(error) != self._trouble:
                    self._trouble = str(error)
                    _log.warning("tasks wait in the outbox: %s; trying again", first_line(self._trouble))
                for _ in range(round(AGAIN_S / LOOK_S)):
                    pause()

    # --- what people see --------------------------------------------------------------------------------------

    def look(self) -> OutboxLook:
        """Returns what waits in the table, also of other applications. Call it in a thread of its own."""
        each = self.table.c
        oldest = sa.select(each.number, each.app, each.handler, each.task_key, each.refused)
        try:
            rows = self._select(oldest.order_by(each.number).limit(LOOKED_AT))
        except Exception as error:  # noqa: BLE001 - whatever the driver raises, the node shows it
            return OutboxLook(trouble=first_line(str(error)), is_unknown=True)
        alike: dict[tuple[str, bool], list[Any]] = {}
        for row in rows:
            app = row.app.removesuffix(DEPENDENT).removesuffix(GROUP)
            alike.setdefault((app, row.refused is not None), []).append(row)
        found = []
        for (app, is_refused), some in alike.items():
            first, is_ours = some[0], app == self._app
            if is_ours or not is_refused:  # another application's cluster reports its own refused rows
                why = first_line(f"{first.handler}: {first.refused}") if is_refused else ""
                name = f"{first.number} {zlib.crc32(first.task_key.encode())}"
                found.append(OutboxRows(app, len(some), name, is_ours, why))
        return OutboxLook(tuple(found), first_line(self._trouble))

    def refusal(self, handler: str, queue: str, key: str, body: str) -> str | None:
        """Returns why the cluster has refused this task; "" while its row waits; None if it has no row."""
        each = self.table.c
        is_alike = each.task_key == key, each.queue == queue, each.handler == handler
        try:
            # Not by the application's pool: the caller may hold its last connection.
            rows = self._select(sa.select(each.body, each.refused).where(*is_alike), is_apart=True)
        except (SQLAlchemyError, OSError):  # this program may have the right only to insert
            return None
        reasons = [row.refused or "" for row in rows if body in row.body]
        return max(("" if OLD_SIZE_REFUSAL in each else each for each in reasons), default=None)

    def _select(self, query: sa.Select[Any], is_apart: bool = False) -> Sequence[Any]:
        def apart() -> Sequence[Any]:
            engine = self._apart()
            try:
                return rows_of(engine)
            finally:
                engine.dispose()

        def rows_of(engine: sa.Engine) -> Sequence[Any]:
            with engine.connect() as connection:
                return connection.execute(query).all()

        if self._engine.dialect.is_async:
            with ThreadPoolExecutor(1) as thread:  # the calling thread may have an event loop already
                return thread.submit(lambda: asyncio.run(greenlet_spawn(apart))).result()
        return apart() if is_apart else rows_of(self._engine)


@contextmanager
def _alone(path: str | None) -> Iterator[bool]:
    """Yields False if another process is moving rows of this SQLite file. Both would store the same tasks."""
    if path is None:
        yield True
        return
    with open(f"{path}-outbox", "a") as file:
        if not try_lock(file.fileno()):
            yield False
            return
        try:
            yield True
        finally:
            # Closing the file is not enough: a process that a handler has forked meanwhile has it open, too.
            unlock(file.fileno())


def _put_by_cursor(connection: Any, values: dict[str, Any]) -> None:
    """``connection``: of Django, or of a driver that follows PEP 249."""
    kind = type(connection).__module__.partition(".")[0]
    vendor = getattr(connection, "vendor", "")  # Django's
    if vendor and not connection.in_atomic_block:
        raise _no_transaction("use `with transaction.atomic():`")
    if not vendor and commits_at_once(connection):
        raise _no_transaction("its autocommit is on, so it needs a BEGIN")
    mark = "?" if kind == "sqlite3" else "%s"
    names, marks = ", ".join(f'"{name}"' for name in values), ", ".join([mark] * len(values))
    cursor = connection.cursor()
    try:
        cursor.execute(f"INSERT INTO {TABLE} ({names}) VALUES ({marks})", tuple(values.values()))
    finally:
        cursor.close()


def _no_transaction(why: str) -> InvalidTask:
    return InvalidTask("transaction", f"has not begun, so the task would exist in any case: {why}")
