"""Inserts marks in the handler's own transaction (``checks.sql``).

We replace the ``commit`` of each driver connection that the engine's pool lends out. So we see every commit, no
matter how the handler writes: by ORM, Core, COPY or a raw cursor. Before the commit we ask the database whether the
open transaction wrote anything, because the text of its statements does not tell. If it did, we insert the mark as
the last statement, so that the mark's lock is held only for a moment. Cluster and task id are the mark's primary
key, so a task can have only one. There are four cases:

- The mark is inserted and committed: the task took effect, and the check finds the mark.
- The mark exists already: another run has committed, so this transaction is rolled back (AlreadyExecuted).
- The process is killed before the commit: the database rolls back the effect and the mark.
- The connection is lost during the commit: the outcome is unknown (CommitUnknown), and the check finds it out.

If the check finds no mark, it tries to insert one, and rolls back. The insert waits if the server has not yet
finished the dead worker's transaction. Without this the check could answer False, and the transaction commit later.
It also makes sure that the table cannot have lost the mark (oncekeeper/sql/witness.py).

We report each case to the running task, because the handler's submits must exist if and only if the effect does
(oncekeeper/submits/owned.py). If the application has an outbox, we insert these submits into it in the same
transaction.
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
import weakref
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar, cast

import sqlalchemy as sa
from sqlalchemy import event
from sqlalchemy.exc import IntegrityError, SQLAlchemyError
from sqlalchemy.orm import Session, SessionTransaction
from sqlalchemy.util import greenlet_spawn

from oncekeeper import tables
from oncekeeper.context import CurrentTask, running_task
from oncekeeper.errors import InvalidHandler, SecondTransaction
from oncekeeper.handlers import Found, Handler
from oncekeeper.sql import transactions
from oncekeeper.sql.database import DIALECTS, Execute
from oncekeeper.sql.engines import create_table, executor, inner, is_autocommit, opened, with_own_pool
from oncekeeper.sql.mark_table import MarkedRun, MarkTable, cluster_of_marks
from oncekeeper.sql.witness import Witness
from oncekeeper.submits.owned import Submit

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

T = TypeVar("T")

POSTGRES_WROTE = """
    SELECT txid_current_if_assigned() IS NOT NULL AND EXISTS (
      SELECT FROM pg_catalog.pg_locks l LEFT JOIN pg_catalog.pg_class c ON c.oid = l.relation
      WHERE l.pid = pg_backend_pid() AND l.locktype = 'relation'
        AND c.relkind IS DISTINCT FROM 'S' AND c.relpersistence IS DISTINCT FROM 't'
        AND (l.mode = 'RowExclusiveLock' OR l.mode NOT IN ('AccessShareLock', 'RowShareLock')
             AND (c.oid IS NULL OR age(c.xmin) <= 0)))"""
"""Whether the open transaction wrote.

A transaction without an id wrote nothing. One with an id may have written nothing, too: it also gets an id when it
locks rows or a table, when it draws from a sequence, or when a savepoint takes its writes back. So the query also
looks at its locks:

- INSERT, UPDATE, DELETE and COPY hold RowExclusiveLock until the end.
- A stronger lock comes from LOCK TABLE, or from a change of the table itself. In the second case the table's row in
  pg_class is gone, or as new as this transaction.
- Sequences and temporary tables do not count as effects.
"""

POSTGRES_SCHEMA = """
    SELECT nspname FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
    WHERE c.oid = to_regclass(quote_ident(:name))"""

_log = logging.getLogger("oncekeeper.checks")

BUSY_TIMEOUT_MS = 30_000
"""How long a handler waits for its turn to write to an SQLite file. The driver's default of 5 s is too short for
many workers."""

# SQLite: total_changes() at the begin of the transaction, under "", and at each savepoint, under its name
_CHANGES = "oncekeeper_changes"
_BUSY_SET = "oncekeeper_busy_set"
_SAVEPOINT = re.compile(r"(ROLLBACK TO )?SAVEPOINT (\S+)")  # as SQLAlchemy writes it
_READS = ("SELECT", "WITH", "VALUES", "EXPLAIN")
_OUTSIDE = ("PRAGMA", "VACUUM", "ATTACH", "DETACH", "BEGIN", "COMMIT", "END", "ROLLBACK")


class SqlMarks:
    """The CheckStrategy of ``checks.sql``. Safe for threads."""

    judges_errors = True

    def __init__(
        self,
        engine: sa.Engine | AsyncEngine | str,
        table: str,
        must_mark: bool = False,
        result: Callable[..., Any] | None = None,
    ) -> None:
        self.engine = opened(engine)
        self._engine = inner(self.engine)
        # A schema_translate_map of the application is for its own tables, not for ours.
        self._plain = self._engine.execution_options(schema_translate_map=None)
        dialect = self._engine.dialect.name
        if dialect not in DIALECTS:
            raise InvalidHandler(
                f"checks.sql knows {' and '.join(DIALECTS)}, and cannot ask {dialect} whether a transaction "
                'wrote: take on_doubt="check", and insert a row of your own that the check looks for'
            )
        if is_autocommit(self._engine):
            raise InvalidHandler(
                'checks.sql cannot mark an engine with isolation_level="AUTOCOMMIT": every statement would be a '
                "transaction of its own"
            )
        self._sqlite = dialect == "sqlite"
        schema, _, name = table.rpartition(".")
        self._table = tables.marks(sa.MetaData(), name, schema or None)
        self._must_mark = must_mark
        self._result = result
        self._warned = False
        self._cluster: str | None = None
        self.put_owned: Callable[[sa.Connection, list[Submit]], list[Submit]] | None = None
        """Inserts submits into the application's outbox, in the handler's transaction, and returns those that it
        took. None: there is no outbox."""
        self._ready_in = 0  # pid of the process that has created or found the table
        self._witness = Witness()
        event.listen(self._engine, "checkout", self._on_checkout)
        transactions.watch(self._engine, self._has_written)
        event.listen(self._engine, "begin", self._on_begin)
        event.listen(self._engine, "begin_twophase", self._on_begin_twophase)
        if self._sqlite:
            event.listen(self._engine, "before_cursor_execute", self._before_execute)

    def verify(self, handler: Handler) -> None:
        """Raises InvalidHandler if only one of handler and engine is async: the handler would leave no marks."""
        if handler.is_async and not self.is_async:
            raise InvalidHandler(
                f"{handler.name}: an async handler writes through an AsyncEngine: give that one to checks.sql, or "
                "make the handler a plain function, which runs in a thread"
            )
        if self.is_async and not handler.is_async:
            raise InvalidHandler(
                f"{handler.name}: checks.sql got an AsyncEngine, so the handler must be async"
            )

    @property
    def is_async(self) -> bool:
        return self._engine.dialect.is_async

    # --- CheckStrategy ----------------------------------------------------------------------------------------

    def recording(self, task: CurrentTask) -> AbstractContextManager[object]:
        # an async handler does this at its first transaction, where it may wait for the database
        if not self.is_async:
            self._before_attempt(self._plain, task)
        return _Recording(self, task)

    def prepare_marks(self) -> None:
        """Makes the table and its witness, also if this process has seen them before."""
        self.with_marks(lambda execute, marks, _: self._witness.renew(execute, marks))

    def with_marks(self, work: Callable[[Execute, MarkTable, str], object]) -> None:
        """Calls ``work`` outside of any task, with the table and a name of its database."""

        def connected(engine: sa.Engine) -> None:
            self._create(engine)
            with engine.connect() as connection:
                work(self._each_alone(connection), self._marks, str(engine.url.set(query={})))

        self._with_engine(connected)

    def took_effect(self, task: CurrentTask, arguments: Mapping[str, Any]) -> bool | Found | None:
        """Returns whether the task has a mark; None if the database does not answer, or if the mark says that the
        effect is partial. Raises OncekeeperError, which also means "cannot tell", if the mark may have been
        lost."""
        try:
            answer = self._with_engine(partial(self._ask, task))
            return Found(self._result(**arguments)) if answer and self._result is not None else answer
        except (SQLAlchemyError, OSError):
            return None  # the node asks again later, and finally leaves it to a person

    def _with_engine(self, work: Callable[[sa.Engine], T]) -> T:
        """Calls ``work`` in a thread without an event loop. For an async engine it gets a pool of its own, because
        connections belong to the event loop that opened them."""
        if not self.is_async:
            return work(self._plain)

        def apart() -> T:
            engine = with_own_pool(self._engine)
            try:
                return work(engine)
            finally:
                engine.dispose()

        return asyncio.run(greenlet_spawn(apart))

    def _ask(self, task: CurrentTask, engine: sa.Engine) -> bool | None:
        self._prepare(engine)
        with engine.connect() as connection:
            if (mark := self._marks.standing(executor(connection), task)) is not None:
                return None if mark.partial else True
            connection.rollback()
            # Call begin() before our own BEGIN IMMEDIATE. The application may have a "begin" listener that sends a
            # BEGIN, as SQLAlchemy recommends for SQLite, and a second BEGIN is an error. If the listener's BEGIN is
            # a deferred one, the insert below waits for the lock instead.
            connection.begin()
            if self._sqlite:
                self._begin_immediate(connection)
            try:
                self._marks.insert(executor(connection), task)
            except IntegrityError:
                return True  # the dead worker's transaction was still open, and has committed now
            finally:
                connection.rollback()
            self._witness.vouch(self._each_alone(connection), self._marks, task)
            return False

    # --- marks ------------------------------------------------------------------------------------------------

    def _prepare(self, engine: sa.Engine) -> None:
        """Creates the table of marks if there is none, once in each process. Raises if the database cannot be
        reached; the handler is not started then."""
        if self._ready_in != os.getpid():
            self._create(engine)

    def _create(self, engine: sa.Engine) -> None:
        if self._cluster is None:
            self._cluster = cluster_of_marks()
        with engine.connect() as connection:
            if self._table.schema is None and not self._sqlite:
                # Always name the schema, because a handler may set another search_path. If the table exists
                # already, use the first schema of the search_path that has it.
                found = connection.execute(sa.text(POSTGRES_SCHEMA), {"name": self._table.name}).scalar()
                schema = found or engine.dialect.default_schema_name
                self._table = tables.marks(sa.MetaData(), self._table.name, schema)
            create_table(connection, self._table)
        self._ready_in = os.getpid()

    def _before_attempt(self, engine: sa.Engine, task: CurrentTask) -> None:
        self._prepare(engine)
        if self._witness.is_due(task):
            # The task may run without a witness. If it is in doubt then, the check cannot tell.
            with suppress(SQLAlchemyError, OSError), engine.connect() as connection:
                self._witness.renew(self._each_alone(connection), self._marks, task)

    def _before_async_attempt(self, recording: _Recording) -> None:
        """Does ``_before_attempt`` at the handler's first use of the engine, before it can hold a lock."""
        if recording.is_prepared:
            return
        if self._ready_in != os.getpid() or self._witness.is_due(recording.task):
            token = _recording.set(None)  # this must not count as a write of the handler
            apart = with_own_pool(self._engine)
            try:
                self._before_attempt(apart, recording.task)
            finally:
                apart.dispose()
                _recording.reset(token)
        recording.is_prepared = True

    def _each_alone(self, connection: sa.Connection) -> Execute:
        """Returns a function that runs each statement in a transaction of its own. In SQLite, a transaction that
        has read cannot wait for its turn to write."""

        def execute(statement: str, *parameters: Mapping[str, Any]) -> Sequence[Sequence[Any]]:
            writes = transactions.first_word(statement) != "SELECT"
            with connection.begin() as transaction:
                if self._sqlite and writes:
                    self._begin_immediate(connection)
                rows = executor(connection)(statement, *parameters)
                if not writes:
                    transaction.rollback()
            return rows

        return execute

    @property
    def _marks(self) -> MarkTable:
        dialect = self._engine.dialect
        # Undo the escaping of percent signs, which ``executor`` does again. A colon would begin a parameter.
        name = dialect.identifier_preparer.format_table(self._table).replace("%%", "%").replace(":", r"\:")
        return MarkTable(name, dialect.name, self._cluster or "")

    def unmarked(self, task: CurrentTask) -> str:
        """Returns a remark for a run that returned without a mark: it had nothing to write, or wrote by another way
        than this engine."""
        why = "committed nothing through the engine of checks.sql"
        if self._must_mark:
            raise InvalidHandler(f"{task.handler}: must_mark=True, and task {task.id_text} {why}")
        if not self._warned:
            self._warned = True
            _log.warning(
                "%s returned without a mark: it %s. If it has an effect elsewhere, a crash can repeat it. "
                "must_mark=True makes this an error. (Said once in each process.)",
                task.handler,
                why,
            )
        return f"it left no mark, because it {why}"

    # --- the commit -------------------------------------------------------------------------------------------

    def _on_checkout(self, driver: Any, record: Any, lent: Any) -> None:
        """Replaces ``commit`` of a connection that the pool lends out. ``lent`` is SQLAlchemy's proxy of the
        driver's connection. Callers get the proxy, so its own attributes are found first."""
        if (recording := self._task()) is not None:
            self._before_async_attempt(recording)
        # weak: a strong reference would keep the connection from returning to the pool
        lent.commit = partial(self._commit, weakref.ref(lent))
        if self._sqlite and running_task() is not None:
            lent.info[_CHANGES] = {"": lent.driver_connection.total_changes}

    def _commit(self, reference: weakref.ref[Any]) -> None:
        lent = reference()
        assert lent is not None, "its own method was called"
        recording = _recording.get()
        with transactions.committing(lent):
            if recording is None or recording.marks._engine is not self._engine:
                lent.dbapi_connection.commit()
            else:
                recording.marks._commit_marked(lent, recording)

    def _has_written(self, lent: Any) -> bool:
        if self._sqlite:
            return bool(lent.driver_connection.total_changes != lent.info.get(_CHANGES, {}).get(""))
        return bool(self._connection(lent).exec_driver_sql(POSTGRES_WROTE).scalar_one())

    def _commit_marked(self, lent: Any, recording: _Recording) -> None:
        if not self._has_written(lent):
            lent.dbapi_connection.commit()
            return
        connection, owned = self._connection(lent), recording.owned
        transaction = transactions.transaction_of(lent, owned)
        transaction.has_written = True
        try:
            transactions.take_from_block(owned)
            self._marks.insert(executor(connection), recording.task)
            submits = owned.committing(transaction)
            transactions.update_notes(owned)
            in_outbox = self.put_owned(connection, submits) if submits and self.put_owned is not None else []
        except BaseException as error:
            # Roll back now. Otherwise the transaction holds its locks until the handler releases the connection.
            if lent.is_valid:  # SQLAlchemy has discarded a connection that was lost
                lent.rollback()
            if isinstance(error, IntegrityError):
                raise self._refusal(lent, recording) from error
            raise
        recording.committing()
        try:
            lent.dbapi_connection.commit()
        except BaseException as error:
            dialect = self._engine.dialect
            is_answer = isinstance(error, dialect.loaded_dbapi.Error)
            if is_answer and not dialect.is_disconnect(cast(Any, error), lent.dbapi_connection, None):
                recording.refused()
            else:
                owned.commit_lost(transaction, submits)
            raise
        recording.committed(submits, in_outbox)

    def _refusal(self, lent: Any, recording: _Recording) -> Exception:
        """Returns the error to raise when the mark could not be inserted. Leaves no transaction open."""
        text = recording.task.id_text
        connection = self._connection(lent)
        if recording.has_committed:
            # Note in the mark that the effect is partial. Otherwise the next attempt finds the mark, and half of
            # the effect counts as all of it.
            self._marks.set_partial(executor(connection), recording.task, True)
            lent.dbapi_connection.commit()
        mark = self._marks.standing(executor(connection), recording.task)
        lent.rollback()
        if mark is not None and mark.partial:
            return SecondTransaction(
                f"task {text}: the handler commits a second transaction, which was rolled back; one mark "
                "cannot tell of two: put the effect into one transaction, or submit the rest as a task"
            )
        return recording.found(mark)

    def _connection(self, lent: Any) -> sa.Connection:
        """Returns a connection that uses the open transaction of ``lent``, and calls no listeners of the
        application."""
        return sa.Connection(self._plain, connection=lent, _has_events=False)

    # --- other events of the engine ---------------------------------------------------------------------------

    def _task(self) -> _Recording | None:
        recording = _recording.get()
        return recording if recording is not None and recording.marks is self else None

    def _on_begin(self, connection: sa.Connection) -> None:
        if self._sqlite and running_task() is not None:
            driver: Any = connection.connection.driver_connection
            connection.info[_CHANGES] = {"": driver.total_changes}
        if (recording := self._task()) is None:
            return
        if is_autocommit(connection):
            raise SecondTransaction(
                f"task {recording.task.id_text}: checks.sql cannot mark a connection with "
                'isolation_level="AUTOCOMMIT": every statement would be a transaction of its own'
            )
        self._before_async_attempt(recording)  # the connection may be older than the task

    def _on_begin_twophase(self, connection: sa.Connection, xid: Any) -> None:
        if (recording := self._task()) is not None:
            raise SecondTransaction(
                f"task {recording.task.id_text}: checks.sql cannot mark a two-phase transaction, which another "
                "process may commit or roll back later: use an ordinary one"
            )

    # --- SQLite -----------------------------------------------------------------------------------------------

    def _before_execute(self, connection: sa.Connection, cursor: Any, statement: str, *_: Any) -> None:
        """Begins the transaction before the handler's first statement, with BEGIN IMMEDIATE.

        The driver would begin it only before the first write, and deferred. Then other writers could change what
        the handler has read before, and of two writers one would fail at once instead of waiting.
        """
        if (recording := self._task()) is None:
            return
        lent = connection.connection
        word = transactions.first_word(statement)
        if savepoint := _SAVEPOINT.match(statement):
            self._count_savepoint(lent, savepoint[2], taken_back=bool(savepoint[1]))
        if word in _OUTSIDE:
            return
        if (holder := recording.lock_holder) is not None and holder is not lent and _in_transaction(holder):
            if word in _READS:
                # the handler writes on another connection and only reads here; with a lock it would wait for itself
                return
            raise SecondTransaction(
                f"task {recording.task.id_text}: the handler writes on two connections at a time; the second would "
                "wait for the first for ever: put all of the effect into one transaction"
            )
        self._begin_immediate(connection)
        recording.lock_holder = lent

    def _count_savepoint(self, lent: Any, name: str, taken_back: bool) -> None:
        """Corrects the count of changes. SQLite still counts writes that were rolled back to a savepoint, so add
        them to the count at the begin of the transaction."""
        before, now = lent.info[_CHANGES], lent.driver_connection.total_changes
        if taken_back:
            before[""] += now - before[name]
        before[name] = now

    def _begin_immediate(self, connection: sa.Connection) -> None:
        driver: Any = connection.connection.dbapi_connection
        if _BUSY_SET not in connection.info:
            driver.execute(f"PRAGMA busy_timeout = {BUSY_TIMEOUT_MS}")
            connection.info[_BUSY_SET] = True
        if _in_transaction(connection.connection):
            return  # it has begun, perhaps by a listener of the application
        try:
            driver.execute("BEGIN IMMEDIATE")
        except connection.dialect.loaded_dbapi.Error as error:  # raise the same error as SQLAlchemy
            raise sa.exc.OperationalError("BEGIN IMMEDIATE", None, error) from error


class _Recording(MarkedRun):
    def __init__(self, marks: SqlMarks, task: CurrentTask) -> None:
        super().__init__(task)
        self.marks = marks
        self.note = ""
        self.is_prepared = not marks.is_async
        self.lock_holder: Any = None  # SQLite: the connection that holds the write lock
        self.sessions: weakref.WeakSet[Session] = weakref.WeakSet()

    def __enter__(self) -> _Recording:
        self._token = _recording.set(self)
        self.owned.database = self.marks._engine
        self.owned.needs_keys = self.marks.put_owned is not None
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        _recording.reset(self._token)
        self._close_sessions()
        if error is None and self.has_no_mark:
            self.note = self.marks.unmarked(self.task)
        self.explain(error)

    def _close_sessions(self) -> None:
        """Closes sessions that the handler left open, such as a scoped_session. They still hold what the handler
        did not commit. The next task of this thread would commit that under its own mark, and a retry of this task
        would write it a second time."""
        for session in self.sessions:
            if session.in_transaction():
                try:
                    session.close()
                except SQLAlchemyError:  # the connection is lost, so the database rolls back by itself
                    session.invalidate()


_recording: ContextVar[_Recording | None] = ContextVar("oncekeeper_sql_recording", default=None)


@event.listens_for(Session, "after_transaction_create")
def _on_session_begin(session: Session, transaction: SessionTransaction) -> None:
    recording = _recording.get()
    # Not for async engines: an AsyncSession can only be closed on its event loop, and async handlers do not share
    # the session of a thread.
    if recording is not None and transaction.parent is None and not recording.marks.is_async:
        recording.sessions.add(session)


def _in_transaction(lent: Any) -> bool:
    return bool(lent.is_valid and lent.driver_connection.in_transaction)
