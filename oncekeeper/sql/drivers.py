"""Asks the connection of a database driver about its transaction, and begins and ends one in spite of autocommit.

SQLAlchemy knows only of the autocommit that it has turned on itself. An application may also turn it on by
``connect_args``, in a listener, or on the connection. Then ``commit()`` and ``rollback()`` of most drivers do
nothing.

``driver``: a connection of sqlite3, psycopg or psycopg2, or SQLAlchemy's adapter of an async driver.
"""

from __future__ import annotations

import sqlite3
from contextlib import suppress
from typing import Any

_IDLE = 0  # psycopg's and psycopg2's name for "no transaction has begun"
_BEGUN = 2  # psycopg2's STATUS_BEGIN


def _own(driver: Any) -> Any:
    """Returns the driver's own connection, which has the state. None if aiosqlite has closed it."""
    found = getattr(driver, "driver_connection", driver)
    return found._connection if type(found).__module__.startswith("aiosqlite") else found


def in_transaction(driver: Any) -> bool:
    own = _own(driver)
    if hasattr(own, "is_in_transaction"):  # asyncpg
        return bool(own.is_in_transaction())
    if hasattr(own, "in_transaction"):  # SQLite
        return own.in_transaction is True
    return bool(getattr(getattr(own, "info", None), "transaction_status", _IDLE) != _IDLE)


def total_changes(driver: Any) -> int | None:
    """SQLite: how many rows the connection has ever changed; None if it is gone."""
    return getattr(_own(driver), "total_changes", None)


def has_autocommit(driver: Any) -> bool:
    """Whether the driver begins no transaction by itself."""
    own = _own(driver)
    if not (hasattr(own, "in_transaction") and hasattr(own, "isolation_level")):
        return getattr(driver, "autocommit", False) is True
    mode = sqlite_autocommit(own)
    return own.isolation_level is None if mode is None else mode


def sqlite_autocommit(own: Any) -> bool | None:
    """Returns sqlite3's setting ``autocommit``; None if ``isolation_level`` decides instead."""
    with suppress(sqlite3.ProgrammingError):  # only the thread of aiosqlite may ask
        if isinstance(mode := getattr(own, "autocommit", None), bool):
            return mode
    return None


def commits_at_once(driver: Any) -> bool:
    """Whether the next statement would be a transaction of its own."""
    # psycopg2 and asyncpg do not notice a COMMIT or ROLLBACK that was sent as SQL, so they send no new BEGIN.
    seems_begun = getattr(driver, "status", 0) == _BEGUN or getattr(driver, "_transaction", None) is not None
    return (seems_begun or has_autocommit(driver)) and not in_transaction(driver)


def run(driver: Any, statement: str) -> None:
    """Runs a statement without SQLAlchemy's listeners."""
    cursor = driver.cursor()
    try:
        cursor.execute(statement)
    finally:
        cursor.close()


def end(driver: Any, how: str) -> None:
    """Ends the open transaction. ``how``: "COMMIT" or "ROLLBACK"."""
    if how == "COMMIT":
        driver.commit()
    else:
        driver.rollback()
    # With sqlite3's autocommit=False the next transaction has begun already.
    if in_transaction(driver) and sqlite_autocommit(_own(driver)) is not False:
        run(driver, how)


def is_refusal(driver: Any, dialect: Any, error: BaseException) -> bool:
    """Whether the database has answered a commit with this error. Otherwise the commit may have succeeded."""
    return isinstance(error, dialect.loaded_dbapi.Error) and not dialect.is_disconnect(error, driver, None)
