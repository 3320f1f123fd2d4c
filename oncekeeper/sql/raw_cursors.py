"""Lets us see the statements that a handler sends past SQLAlchemy, by a cursor of the driver.

The cursor gets a subclass of its own class. A proxy would not do, because the drivers' C code checks the type."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from functools import cache
from typing import Any
from weakref import WeakKeyDictionary

Watcher = Callable[[str, bool], str]
"""Gets a statement, and whether it is a script. Returns the statement that must run instead, or the same."""

_METHODS = ("execute", "executemany", "executescript", "copy", "copy_expert")
_watchers: WeakKeyDictionary[Any, Watcher] = WeakKeyDictionary()


def watched_cursor(driver: Any, watcher: Watcher, *args: Any, **kwargs: Any) -> Any:
    """Does ``driver.cursor(...)``. The cursors of async drivers stay as they are."""
    cursor = driver.cursor(*args, **kwargs)
    kind: Any = type(cursor)
    if kind.__module__.startswith("sqlalchemy."):
        return cursor
    if isinstance(cursor, sqlite3.Cursor):
        cursor = driver.cursor(_watched(kind))
    elif hasattr(cursor, "copy_expert"):  # psycopg2, whose class cannot be changed either
        cursor.close()
        cursor = driver.cursor(*args[:1], **kwargs | {"cursor_factory": _watched(kind)})
    else:
        cursor.__class__ = _watched(kind)
    _watchers[cursor] = watcher
    return cursor


@cache
def _watched(kind: Any) -> Any:
    methods = {name: _method(kind, name) for name in _METHODS if hasattr(kind, name)}
    slots = {"__slots__": ()} if kind.__weakrefoffset__ else {}
    return type(kind.__name__, (kind,), methods | slots)


def _method(kind: Any, name: str) -> Callable[..., Any]:
    def method(cursor: Any, /, *args: Any, **kwargs: Any) -> Any:
        if args:
            text = text_of(args[0], cursor)
            if (instead := _watchers[cursor](text, name == "executescript")) is not text:
                args = (instead, *args[1:])
        return getattr(kind, name)(cursor, *args, **kwargs)

    return method


def text_of(statement: Any, cursor: Any) -> str:
    """psycopg and psycopg2 also take bytes, and statements that are composed of parts."""
    if isinstance(statement, bytes):
        return statement.decode(errors="replace")
    return str(statement.as_string(cursor) if hasattr(statement, "as_string") else statement)
