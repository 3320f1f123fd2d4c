"""Listens to SQLAlchemy's events, and passes those of a handler's connection to its ``LentConnection``."""

from __future__ import annotations

import weakref
from functools import cache, wraps
from typing import Any

import sqlalchemy as sa
from sqlalchemy import event

from oncekeeper.sql import transactions
from oncekeeper.sql.lent_connection import LentConnection, on_return, watcher_of
from oncekeeper.sql.writers import NOBODY, writer_here


def watch(engine: sa.Engine) -> None:
    """Watches all connections of this engine, and those of other engines while handlers use them."""
    _watch_all_engines()
    reference = weakref.ref(engine)

    @event.listens_for(engine, "checkout")
    def on_checkout(driver: Any, record: Any, lent: Any) -> None:
        if (ours := reference()) is not None:
            _on_loan(lent, ours)

    transactions.watch(engine)


@cache
def _watch_all_engines() -> None:
    event.listen(sa.Engine, "begin", _on_begin)
    event.listen(sa.Engine, "begin_twophase", _on_begin_twophase)
    event.listen(sa.Engine, "before_cursor_execute", _before_execute, retval=True)
    event.listen(sa.Pool, "checkin", on_return)
    lend = sa.Engine.raw_connection

    # No event says for which engine a pool lends a raw connection.
    @wraps(lend)
    def raw_connection(engine: sa.Engine) -> Any:
        lent = lend(engine)
        if writer_here().run is not None:
            _on_loan(lent, engine)
        return lent

    sa.Engine.raw_connection = raw_connection  # type: ignore[assignment,method-assign]


def _on_loan(lent: Any, engine: sa.Engine) -> None:
    if (run := watcher_of(lent, engine).parties().marked) is not None:
        run.prepare(engine)


def _of(connection: sa.Connection) -> LentConnection | None:
    """Returns None if no handler is concerned."""
    if writer_here() is NOBODY:
        return None
    return watcher_of(connection.connection, connection.engine)


def _on_begin(connection: sa.Connection) -> None:
    if (watched := _of(connection)) is not None:
        watched.on_begin(connection)


def _on_begin_twophase(connection: sa.Connection, xid: Any) -> None:
    if (watched := _of(connection)) is not None and (run := watched.parties().marked) is not None:
        raise run.refusal(
            "checks.sql cannot mark a two-phase transaction, which another process may commit or roll back later: "
            "use an ordinary one"
        )


def _before_execute(
    connection: sa.Connection, cursor: Any, statement: str, parameters: Any, *_: Any
) -> tuple[str, Any]:
    watched = _of(connection)
    return statement if watched is None else watched.before_statement(statement), parameters
