"""Finds the writes that a task's code has left uncommitted, and sees whether one of its hooks commits them.

    SQLAlchemy   a session that this attempt has used, and that has written or has changed objects
    Django       a connection of this thread that is in an atomic block, or has no autocommit

Django does not say whether a transaction has written, nor whether one without an atomic block was committed.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import cache, partial
from types import ModuleType
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, ref

from oncekeeper.celery.import_watch import when_imported
from oncekeeper.celery.open_sessions import OpenSessions, note_use

_WRITE = re.compile(
    r"(?:\s|--[^\n]*|/\*.*?\*/)*+"  # comments
    r"(?:WITH\b.*?\W)?(?:INSERT|(?<!FOR )UPDATE|DELETE|MERGE|REPLACE|CALL)\s",
    re.IGNORECASE | re.DOTALL,
)

_here: ContextVar[LeftWrites | None] = ContextVar("oncekeeper_celery_left_writes", default=None)
_transactions: WeakKeyDictionary[Any, ref[Any]] = WeakKeyDictionary()
"""For each connection of a session, that session's transaction. An earlier task may have left it open."""


class LeftWrites:
    """A context manager around one attempt, with its hooks.

    It refers to sessions and their parts only weakly. Otherwise a session that the task has dropped would keep
    its locks while the hooks run."""

    def __init__(self) -> None:
        self.on_committed: Callable[[], object] | None = None
        """Is called when a hook has committed the last of these writes."""
        self.has_committed_in_vain = False
        """Whether a hook has committed a session whose writes were rolled back before the hooks began."""
        self._sessions: WeakSet[Any] = WeakSet()  # those that this attempt has used
        self._written: WeakSet[Any] = WeakSet()  # the transactions of sessions that have sent a write
        self._left: dict[ref[Any], ref[Any]] = {}
        """For each session in which the code has left writes, their transaction; until that is committed."""
        self._emptied: WeakSet[Any] = WeakSet()  # the sessions of ``has_committed_in_vain``
        self._aliases: set[str] = set()  # of Django's databases with a transaction that is not committed

    def __enter__(self) -> LeftWrites:
        self._open_before = OpenSessions()
        self._token = _here.set(self)
        return self

    def __exit__(self, *_: object) -> None:
        self.on_committed = None  # an atomic block may outlast the attempt
        _here.reset(self._token)

    @property
    def are_uncommitted(self) -> bool:
        return bool(self._left or self._aliases)

    def end_code(self) -> None:
        """Call it when the task's own code has ended."""
        # The task must not fail because we cannot read a session. Then its hooks' errors are only logged.
        with suppress(Exception):
            for session in {*self._sessions, *self._open_before.changed()}:
                transaction = session.get_transaction()
                if transaction is not None and (transaction in self._written or _has_unflushed(session)):
                    self._left[ref(session)] = ref(transaction)
        with suppress(Exception):
            for each in _connections_of_django():
                if each.connection is not None and (each.in_atomic_block or not each.autocommit):
                    self._aliases.add(each.alias)
                    if each.in_atomic_block:
                        each.on_commit(partial(self._on_commit_of_django, each.alias))

    def begin_hooks(self) -> None:
        """Call it after ``checks.sql`` has closed the sessions that the code has left open."""
        for of_session in self._left:
            if (session := of_session()) is not None and not session.in_transaction():
                self._emptied.add(session)

    def _on_commit_of_session(self, session: Any) -> None:
        if session in self._emptied:
            self.has_committed_in_vain = True
        elif (left := self._left.get(ref(session))) is not None and left() is session.get_transaction():
            del self._left[ref(session)]
            self._tell_if_committed()

    def _on_commit_of_django(self, alias: str) -> None:
        self._aliases.discard(alias)
        self._tell_if_committed()

    def _tell_if_committed(self) -> None:
        if self.on_committed is not None and not self.are_uncommitted:
            self.on_committed()


def _has_unflushed(session: Any) -> bool:
    return bool(session.new or session.deleted) or any(map(session.is_modified, session.dirty))


def _connections_of_django() -> list[Any]:
    django = sys.modules.get("django.db")
    if django is None or not sys.modules["django.conf"].settings.configured:
        return []
    return list(django.connections.all(initialized_only=True))


# --- the events of SQLAlchemy -----------------------------------------------------------------------------------


@cache
def watch_sessions() -> None:
    """Listens to all sessions of this process, also if only a task's own code imports SQLAlchemy."""
    # Listen to engines before the first exists, if possible: a new listener may break another thread's statement.
    when_imported("sqlalchemy", _listen_to_engines)
    when_imported("sqlalchemy.orm", _listen_to_sessions)


def _listen_to_engines(_sqlalchemy: ModuleType) -> None:
    from sqlalchemy import event
    from sqlalchemy.engine import Engine

    if not event.contains(Engine, "after_cursor_execute", _on_statement):
        event.listen(Engine, "after_cursor_execute", _on_statement)


def _listen_to_sessions(orm: ModuleType) -> None:
    from sqlalchemy import event

    session = orm.Session
    is_supported = hasattr(session, "get_nested_transaction")  # it is new in SQLAlchemy 1.4
    if is_supported and not event.contains(session, "after_commit", _on_commit):
        event.listen(session, "after_transaction_create", _on_use)
        event.listen(session, "after_attach", _on_use)  # ``add`` sends no statement
        event.listen(session, "after_begin", _on_connect)
        event.listen(session, "after_commit", _on_commit)


def _on_use(session: Any, _: object) -> None:
    note_use(session)
    if (writes := _here.get()) is not None:
        writes._sessions.add(session)


def _on_connect(_session: Any, transaction: Any, connection: Any) -> None:
    if transaction.parent is None:
        _transactions[connection] = ref(transaction)


def _on_statement(connection: Any, _cursor: object, statement: object, *_: object) -> None:
    if (writes := _here.get()) is None or (of_connection := _transactions.get(connection)) is None:
        return
    if (transaction := of_connection()) is None or transaction in writes._written:
        return
    if transaction.session is not None:  # earlier versions of SQLAlchemy clear it when the transaction ends
        writes._sessions.add(transaction.session)
    if isinstance(statement, str) and _WRITE.match(statement):
        writes._written.add(transaction)


def _on_commit(session: Any) -> None:
    # SQLAlchemy also reports the end of a savepoint as a commit.
    if (writes := _here.get()) is not None and session.get_nested_transaction() is None:
        writes._on_commit_of_session(session)
