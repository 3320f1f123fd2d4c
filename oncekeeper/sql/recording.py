"""One run of a handler with ``checks.sql``: commits its transaction together with its mark.

We insert the mark as the last statement, so that the mark's lock is held only for a moment. Cluster and task id are
the mark's primary key, so a task can have only one. There are four cases:

- The mark is inserted and committed: the task took effect, and the check finds the mark.
- The mark exists already: another run has committed, so this transaction is rolled back (AlreadyExecuted).
- The process is killed before the commit: the database rolls back the effect and the mark.
- The connection is lost during the commit: the outcome is unknown (CommitUnknown), and the check finds it out.

We report each case to the running task, because the handler's submits must exist if and only if the effect does
(oncekeeper/submits/owned.py). If the application has an outbox, we insert these submits into it in the same
transaction.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, Protocol

import sqlalchemy as sa
from sqlalchemy import event
from sqlalchemy.exc import IntegrityError, SQLAlchemyError
from sqlalchemy.orm import Session, SessionTransaction

from oncekeeper.context import CurrentTask
from oncekeeper.sql import drivers, transactions
from oncekeeper.sql.engines import executor
from oncekeeper.sql.mark_store import MarkStore
from oncekeeper.sql.mark_table import MarkedRun
from oncekeeper.sql.writers import running, writer_here
from oncekeeper.submits.held import Submit
from oncekeeper.submits.insertions import Inserted

PutOwned = Callable[[sa.Connection, list[Submit], list[Inserted]], list[Submit]]


UNCOMMITTED = "has returned with writes that it has not committed"
_WITHOUT_COMMIT = (
    "commit them in the handler, or roll them back: a commit in middleware or a teardown would lack the "
    "task's mark"
)
_AFTER_COMMIT = (
    "its earlier commit stands, and a retry will not add them: put the effect into one transaction, or submit the "
    "rest as a task"
)


class _Connection(Protocol):
    def has_uncommitted_writes(self) -> bool: ...


class Recording(MarkedRun):
    """``put_owned``: as in SqlMarks. ``unmarked`` returns the note for a run that has returned without a mark, and
    ``uncommitted`` for one that has left writes uncommitted. ``result`` returns the JSON to keep with the mark,
    if there is any."""

    def __init__(
        self,
        task: CurrentTask,
        store: MarkStore,
        put_owned: PutOwned | None,
        unmarked: Callable[[CurrentTask], str],
        uncommitted: Callable[[CurrentTask], str],
        result: Callable[[CurrentTask], bytes | None],
    ) -> None:
        super().__init__(task)
        self.store = store
        self.note = ""
        self.lock_holder: Any = None
        """SQLite: the lent connection that holds the write lock."""
        self.relies_on_autocommit = False
        """SQLite: whether the handler has written in spite of autocommit, and has neither committed nor rolled
        back."""
        self.writes_elsewhere = False
        """Whether the handler has begun to write to another database. It gets one loose mark for all of that."""
        self.begun_sessions: weakref.WeakSet[Session] = weakref.WeakSet()
        """The sessions in which the handler has begun a transaction."""
        self.used_sessions: weakref.WeakSet[Session] = weakref.WeakSet()
        """The sessions that it has read from or added to. Middleware may have begun their transactions."""
        self.connections: weakref.WeakSet[_Connection] = weakref.WeakSet()
        """The connections on which it has sent a statement."""
        self._put_owned = put_owned
        self._unmarked = unmarked
        self._uncommitted = uncommitted
        self._result = result
        self._is_prepared = not store.engine.dialect.is_async
        self._running = ExitStack()

    def __enter__(self) -> Recording:
        self._running.enter_context(running(self))
        self.owned.database = self.store.engine
        self.owned.needs_keys = self._put_owned is not None
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._running.close()
        has_uncommitted = error is None and self._has_uncommitted_writes()
        self._close_sessions()
        self.end(error)
        if error is None and self.relies_on_autocommit:
            raise self.refusal(
                "the handler has written without a commit, and that was rolled back; checks.sql needs a "
                "transaction for its mark, also if the driver has autocommit: use `with engine.begin()`"
            )
        if has_uncommitted and self.is_strict:
            advice = _AFTER_COMMIT if self.has_committed else _WITHOUT_COMMIT
            raise self.refusal(f"the handler {UNCOMMITTED}; {advice}")
        if error is None and self.has_no_mark:
            self.note = self._unmarked(self.task)
        if has_uncommitted:
            self.note = self._uncommitted(self.task)

    def _has_uncommitted_writes(self) -> bool:
        sessions = (each for each in (*self.begun_sessions, *self.used_sessions) if each.in_transaction())
        return any(map(_has_unflushed, sessions)) or any(
            each.has_uncommitted_writes() for each in self.connections
        )

    def _close_sessions(self) -> None:
        """Closes sessions that the handler left open, such as a scoped_session. They still hold what the handler
        did not commit. The next task of this thread would commit that under its own mark, and a retry of this task
        would write it a second time."""
        for session in self.begun_sessions:
            if session.in_transaction():
                try:
                    session.close()
                except SQLAlchemyError:  # the connection is lost, so the database rolls back by itself
                    session.invalidate()

    def prepare(self, engine: sa.Engine) -> None:
        """Call it at each use of the database, before the handler can hold a lock."""
        if not self._is_prepared:
            self.store.before_async_attempt(self.task, engine)
            self._is_prepared = True

    def commit(self, connection: sa.Connection) -> None:
        """Commits a transaction that has written. ``connection`` must call no listeners."""
        lent: Any = connection.connection
        owned = self.owned
        transaction = transactions.transaction_of(lent, owned)
        transaction.has_written = True
        try:
            if self.is_strict and self.has_ended:
                raise self.refusal("the handler has raised, so what it left running must not commit any more")
            transactions.take_from_block(owned)
            self.store.marks.insert(executor(connection), self.task)
            if (result := self._result(self.task)) is not None:
                self.store.marks.insert_result(executor(connection), self.task, result)
            submits = owned.committing(transaction)
            transactions.update_notes(owned)
            inserted = owned.insertions.calls()
            in_outbox = self._put_owned(connection, submits, inserted) if submits and self._put_owned else []
        except BaseException as error:
            # Roll back now. Otherwise the transaction holds its locks until the handler releases the connection.
            if lent.is_valid:  # SQLAlchemy has discarded a connection that was lost
                lent.rollback()
            if isinstance(error, IntegrityError):
                raise self._why_marked(connection) from error
            raise
        self.committing()
        try:
            drivers.end(lent.dbapi_connection, "COMMIT")
        except BaseException as error:
            if drivers.is_refusal(lent.dbapi_connection, connection.dialect, error):
                self.refused()
            else:
                self.lost()
                owned.commit_lost(transaction, submits)
            raise
        self.committed(submits, in_outbox)

    def _why_marked(self, connection: sa.Connection) -> Exception:
        """Returns the error to raise when the mark could not be inserted. Leaves no transaction open."""
        lent: Any = connection.connection
        marks = self.store.marks
        # Another thread or asyncio task of this run may not yet have heard the answer to its commit.
        if self.has_committed or self.is_committing:
            # Note in the mark that the effect is partial. Otherwise the next attempt finds the mark, and half of
            # the effect counts as all of it.
            marks.set_partial(executor(connection), self.task, True)
            drivers.end(lent.dbapi_connection, "COMMIT")
        mark = marks.standing(executor(connection), self.task)
        lent.rollback()
        if mark is not None and mark.partial:
            return self.refusal(
                "the handler commits a second transaction, which was rolled back; one mark cannot tell of two: put "
                "the effect into one transaction, or submit the rest as a task"
            )
        return self.found(mark)


def _has_unflushed(session: Session) -> bool:
    return bool(session.new or session.deleted) or any(map(session.is_modified, session.dirty))


def _plain_run_here() -> Recording | None:
    """Returns the run whose handler calls this, unless its engine is async: an AsyncSession can only be used on its
    event loop, and async handlers do not share the session of a thread."""
    writer = writer_here()
    run = writer.run
    if isinstance(run, Recording) and writer.is_handler and not run.store.engine.dialect.is_async:
        return run
    return None


@event.listens_for(Session, "after_transaction_create")
def _on_session_begin(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is None and (run := _plain_run_here()) is not None:
        run.begun_sessions.add(session)


@event.listens_for(Session, "after_begin")
@event.listens_for(Session, "loaded_as_persistent")
@event.listens_for(Session, "transient_to_pending")
def _on_session_use(session: Session, *_: object) -> None:
    if (run := _plain_run_here()) is not None:
        run.used_sessions.add(session)
