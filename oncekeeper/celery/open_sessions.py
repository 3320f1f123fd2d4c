"""Finds the sessions of SQLAlchemy in which an attempt has changed or deleted an object that was loaded before.

If an earlier task has left a session's transaction open, SQLAlchemy sends no event for such a change. So we compare
the session's unflushed changes before and after the task's code. Only the values of attributes are compared, and
not what a list or dict among them holds.
"""

from __future__ import annotations

import threading
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

_Changes = dict[tuple[int, str, int], object]
"""The keys are the id of an object, the name of its attribute, and the id of that one's value. Each entry holds the
object and the value, so that Python does not give their ids to others."""
_DELETED = ""  # stands for the name of an attribute if the whole object is deleted


class _OfThread(threading.local):
    def __init__(self) -> None:
        self.sessions: WeakSet[Any] = WeakSet()
        """Those that may be in a transaction. It is not safe to read the sessions of other threads."""


_of_thread = _OfThread()


def note_use(session: Any) -> None:
    """Call it on the thread that uses the session."""
    _of_thread.sessions.add(session)


class OpenSessions:
    """The sessions of this thread that are in a transaction when an attempt begins."""

    def __init__(self) -> None:
        self._before: WeakKeyDictionary[Any, _Changes] = WeakKeyDictionary()
        for session in list(_of_thread.sessions):
            with suppress(Exception):  # the task must not fail because we cannot read a session
                if session.in_transaction():
                    self._before[session] = _changes_in(session)
                else:
                    _of_thread.sessions.discard(session)

    def changed(self) -> list[Any]:
        """Returns those that have unflushed changes which they did not have then."""
        found = []
        for session, before in self._before.items():
            with suppress(Exception):
                if _changes_in(session).keys() - before.keys():
                    found.append(session)
        return found


def _changes_in(session: Any) -> _Changes:
    parts = [(each, name, value) for each in session.dirty for name, value in vars(each).items()]
    parts += [(each, _DELETED, None) for each in session.deleted]
    return {(id(each), name, id(value)): (each, value) for each, name, value in parts}
