"""Tells the running task which transactions its handler has open on the engine of ``checks.sql``, and how they end.

A submit belongs to the transactions that are open where it is made. Their end decides whether it is dropped
(oncekeeper/submits/owned.py):

    how the transaction ends                                        its submits
    a commit                                                        stay
    a commit that the database refuses                              are dropped
    a rollback, or an error in ``with engine.begin()``              are dropped
    a rollback to a savepoint                                       are dropped, if they were made after it
    its connection is lost                                          are dropped
    ``close()``, after it has written or failed                     are dropped
    ``close()``, after it has only read                             stay: a handler may read rows, then submit
    a rollback of a Session that has only read since the effect     stay: it reads by itself after its commit

A Session begins its transaction and its savepoints in the database only when it first needs them. So we track the
Session's transactions separately from its connection's. A Session may also join the transaction of a connection,
which goes on when the Session is closed.
"""

from __future__ import annotations

import asyncio
import re
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from importlib import import_module
from types import FrameType
from typing import Any

import sqlalchemy as sa
from sqlalchemy import event
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import InstanceState, Session, SessionTransaction, SessionTransactionOrigin
from sqlalchemy.util import await_only

from oncekeeper.errors import SubmitFailed, UnknownSubmit
from oncekeeper.host import fork_safety
from oncekeeper.host.own_threads import in_thread
from oncekeeper.sql.statements import first_word
from oncekeeper.submits import inherited
from oncekeeper.submits.owned import OwnedTasks, Transaction
from oncekeeper.submits.owner_here import owned_here
from oncekeeper.submits.together import block_held_by

_KEY = "oncekeeper_transaction"
WRITES = ("INSERT", "UPDATE", "DELETE", "MERGE", "REPLACE")
_SAVEPOINT = re.compile(r'\s*(?:WORK\s+|TRANSACTION\s+)?(?:TO\s+(?:SAVEPOINT\s+)?)?"?(\w*)', re.IGNORECASE)

_here: Any = inherited.variable("oncekeeper_transactions", ())
"""The transactions that this context has used. Those of the handler's other threads and coroutines are not here."""
_watched: weakref.WeakSet[sa.Engine] = weakref.WeakSet()
_of_sessions: weakref.WeakKeyDictionary[SessionTransaction, _OfSession] = weakref.WeakKeyDictionary()


class _Open(Transaction):
    def __init__(self, owned: OwnedTasks) -> None:
        super().__init__(owned)
        self._user: asyncio.Task[Any] | None = None
        self.is_incidental = False
        """Whether a Session has begun it by itself after the effect, for example to read an object's id again."""
        with fork_safety.none_meanwhile():
            owned.transactions[self] = None

    def use(self) -> None:
        if self not in (here := _here.get()):
            _here.set((*(each for each in here if each in each.owned.transactions), self))
        with suppress(RuntimeError):  # no event loop runs here
            self._user = asyncio.current_task()

    def takes_submit(self) -> bool:
        # asyncio.wait_for(session.execute(...)) has used it in an asyncio task of its own, for its caller.
        return self in _here.get() or (self._user is not None and self._user.done())

    def end(self) -> None:
        with fork_safety.none_meanwhile():
            self.owned.transactions.pop(self, None)

    def roll_back(self, savepoint: int | None = None) -> None:
        self.owned.roll_back(self, savepoint)
        if self.owned.took_effect:  # otherwise the commit of the effect updates the notes
            with suppress(SubmitFailed, UnknownSubmit):  # then the next write of a note updates them
                update_notes(self.owned)


class _OfConnection(_Open):
    """The current transaction of a connection. The object is reused until the connection returns to the pool."""

    def __init__(self, owned: OwnedTasks, lent: Any) -> None:
        super().__init__(owned)
        self._lent = weakref.ref(lent)
        self.has_begun = False
        self.savepoints: dict[str, int] = {}

    def takes_submit(self) -> bool:
        return super().takes_submit() and (self.has_begun or _driver_has_begun(self._lent()))

    def release(self) -> None:
        self.owned.release(self)
        self.has_begun = self.is_incidental = False
        self.savepoints.clear()


class _OfSession(_Open):
    def __init__(self, owned: OwnedTasks, session: Session) -> None:
        super().__init__(owned)
        self._session = weakref.ref(session)
        self.has_unflushed = False
        self.in_database: weakref.ref[sa.Transaction] | None = None
        """The transaction or savepoint of the connection in which the session writes."""

    def note_change(self) -> None:
        self.has_written = self.has_unflushed = True

    def takes_submit(self) -> bool:
        # No event reports a deletion that is not flushed yet.
        if (session := self._session()) is not None and session.deleted:
            self.note_change()
        return super().takes_submit()

    @property
    def has_lost_changes(self) -> bool:
        """Whether the end of this transaction, without a commit, has discarded a change."""
        outer = None if self.in_database is None else self.in_database()
        return self.has_written and (self.has_unflushed or outer is None or not outer.is_active)


def _driver_has_begun(lent: Any) -> bool:
    """SQLAlchemy knows nothing of the transactions of ``engine.raw_connection()``."""
    driver = lent.driver_connection if lent is not None and lent.is_valid else None
    return bool(
        getattr(driver, "in_transaction", False) is True  # SQLite
        or getattr(getattr(driver, "info", None), "transaction_status", 0)  # psycopg; 0: idle
    )


def update_notes(owned: OwnedTasks) -> None:
    """Calls ``owned.update_notes`` if that is needed, without blocking an event loop."""
    if owned.has_stale_notes:
        _wait_for(owned, owned.update_notes)


def take_from_block(owned: OwnedTasks) -> None:
    """Call it before the effect is committed, which may happen inside of ``app.together()``."""
    if (block := block_held_by(owned)) is not None:
        _wait_for(owned, block.hand_over)


def _wait_for(owned: OwnedTasks, write: Callable[[], None]) -> None:
    # An async handler may also write through a plain engine, in a thread.
    if owned.database.dialect.is_async and _may_await():
        await_only(in_thread(write))
    else:
        write()


def _may_await() -> bool:
    """Whether SQLAlchemy runs this code for an event loop. Only async engines need the package greenlet."""
    return import_module("greenlet").getcurrent().parent is not None


def _owned_on(engine: sa.Engine) -> OwnedTasks | None:
    owned = owned_here()
    is_ours = owned is not None and owned.database is not None and owned.database.pool is engine.pool
    return owned if is_ours else None


# --- connections ------------------------------------------------------------------------------------------------


def watch(engine: sa.Engine) -> None:
    if engine in _watched:
        return
    _watched.add(engine)
    reference = weakref.ref(engine)

    @event.listens_for(engine, "checkout")
    def on_checkout(driver: Any, record: Any, lent: Any) -> None:
        if (ours := reference()) is not None and (owned := _owned_on(ours)) is not None:
            transaction_of(lent, owned).use()

    event.listen(engine, "checkin", partial(_on_return, False))
    event.listen(engine, "invalidate", partial(_on_return, True))
    event.listen(engine, "begin", _on_use)
    event.listen(engine, "before_cursor_execute", _before_execute)


def transaction_of(lent: Any, owned: OwnedTasks) -> _OfConnection:
    found: _OfConnection | None = lent.info.get(_KEY)
    if found is None or found.owned is not owned:  # the application may keep a connection for all tasks
        found = lent.info[_KEY] = _OfConnection(owned, lent)
    return found


def _on_use(connection: sa.Connection) -> _OfConnection | None:
    if (owned := _owned_on(connection.engine)) is None:
        return None
    transaction = transaction_of(connection.connection, owned)
    transaction.has_begun = True
    transaction.use()
    return transaction


def _before_execute(connection: sa.Connection, cursor: Any, statement: str, *_: Any) -> None:
    if (transaction := _on_use(connection)) is None:
        return
    word = first_word(statement)
    if word in WRITES:
        transaction.has_written = True  # also if it fails, or finds no row
    elif word in ("SAVEPOINT", "ROLLBACK"):
        found = _SAVEPOINT.match(statement, statement.upper().index(word) + len(word))
        name = found[1].lower() if found else ""
        if word == "SAVEPOINT":
            transaction.savepoints[name] = transaction.savepoint()
        elif not name or name in transaction.savepoints:
            transaction.roll_back(transaction.savepoints.get(name))


@contextmanager
def committing(lent: Any) -> Iterator[None]:
    """The commit of a lent connection must run in this context."""
    try:
        yield
    except BaseException:
        if (transaction := _open_on(lent)) is not None:
            transaction.has_written = True
            transaction.roll_back()
        raise
    finally:
        if (transaction := _open_on(lent)) is not None:
            transaction.release()


def _open_on(lent: Any) -> _OfConnection | None:
    found: _OfConnection | None = lent.info.get(_KEY)
    return found if found is not None and found.owned.is_open else None


def rolling_back(lent: Any, is_closing: bool, has_written: Callable[[], bool]) -> None:
    """Call it before the rollback of a lent connection. ``has_written`` asks the database about its transaction."""
    if (transaction := _open_on(lent)) is None:
        return
    may_stay = bool(transaction.submits) and (transaction.is_incidental or is_closing)
    if may_stay and not transaction.has_written:
        try:
            transaction.has_written = has_written()
        except SQLAlchemyError:  # PostgreSQL refuses all statements after one has failed
            transaction.has_written = True
    if transaction.has_written or not may_stay:
        transaction.roll_back()
    transaction.release()


def is_closing(frame: FrameType | None) -> bool:
    """Whether a method ``close`` of SQLAlchemy causes this rollback. Its events do not tell."""
    while frame is not None and frame.f_globals.get("__name__", "").startswith("sqlalchemy."):
        if frame.f_code.co_name == "close":
            return True
        frame = frame.f_back
    return False


def _on_return(is_lost: bool, driver: Any, record: Any, *_: Any) -> None:
    """The pool has its connection again. If the garbage collector has returned it, no rollback was seen."""
    transaction: _OfConnection | None = record.info.pop(_KEY, None)
    if transaction is not None:
        if transaction.owned.is_open and (is_lost or transaction.has_written):
            transaction.owned.roll_back(transaction)
        transaction.end()


# --- sessions ---------------------------------------------------------------------------------------------------


def _engines_of(session: Session) -> list[sa.Engine]:
    binds = list(getattr(session, "binds", {}).values())
    with suppress(Exception):  # it may have no default, or an application's own method needs arguments
        binds.append(session.get_bind())
    return [each.engine for each in binds]


@event.listens_for(Session, "after_transaction_create")
def _on_session_begin(session: Session, transaction: SessionTransaction) -> None:
    owned = owned_here()
    if owned is None or owned.database is None or not (transaction.parent is None or transaction.nested):
        return
    if any(_owned_on(each) for each in _engines_of(session)):
        _of_sessions[transaction] = made = _OfSession(owned, session)
        made.is_incidental = owned.took_effect and transaction.origin is SessionTransactionOrigin.AUTOBEGIN
        made.use()


def _of(transaction: SessionTransaction | None) -> _OfSession | None:
    found = None if transaction is None else _of_sessions.get(transaction)
    return found if found is not None and found.owned.is_open else None


@event.listens_for(Session, "after_begin")
def _on_session_connect(session: Session, transaction: SessionTransaction, connection: sa.Connection) -> None:
    """What was submitted in the session so far is now a part of the connection's transaction, too."""
    if transaction.parent is None and (ours := _of(transaction)) and (its := _on_use(connection)):
        its.is_incidental = ours.is_incidental
        if (inner := connection.get_nested_transaction() or connection.get_transaction()) is not None:
            ours.in_database = weakref.ref(inner)
        with fork_safety.none_meanwhile():
            its.submits = sorted({*its.submits, *ours.submits}, key=lambda each: each.order)


@event.listens_for(Session, "transient_to_pending")
def _on_add(session: Session, _: object) -> None:
    if _of_sessions and (ours := _of(session.get_transaction())):
        ours.note_change()


@event.listens_for(Session, "persistent_to_detached", raw=True)
def _on_forget(session: Session, state: InstanceState[Any]) -> None:
    """``close`` forgets the session's objects before it ends the transaction."""
    if _of_sessions and state.modified and (ours := _of(session.get_transaction())):
        ours.note_change()


@event.listens_for(Session, "after_flush")
def _on_flush(session: Session, _: object) -> None:
    if _of_sessions and (ours := _of(session.get_transaction())):
        ours.has_unflushed = False


@event.listens_for(Session, "after_commit")
def _on_session_commit(session: Session) -> None:
    if ours := _of(session.get_nested_transaction() or session.get_transaction()):
        ours.owned.release(ours)


@event.listens_for(Session, "after_rollback")
def _on_session_rollback(session: Session) -> None:
    nested = session.get_nested_transaction()
    if ours := _of(nested or session.get_transaction()):
        ours.has_written |= nested is not None
        if ours.has_written or not ours.is_incidental:
            ours.roll_back()
        ours.end()


@event.listens_for(Session, "after_transaction_end")
def _on_session_end(session: Session, transaction: SessionTransaction) -> None:
    if (ours := _of_sessions.pop(transaction, None)) is not None:
        if ours.has_lost_changes and ours.owned.is_open:
            ours.roll_back()
        ours.end()
