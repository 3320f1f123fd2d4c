"""What ``checks.sql`` and the outbox need of SQLAlchemy: the engine of a user's database, and a table in it."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError

from oncekeeper.errors import InvalidHandler
from oncekeeper.log.postgresql.urls import is_postgres
from oncekeeper.message.formats import FORMATS_TABLE
from oncekeeper.sql import drivers
from oncekeeper.sql.database import DIALECTS, Execute, check_format

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

_SERVERS = re.compile(r"([^@]*@|)([^@/?,]*,[^@/?]*)([/?][^@]*|)")  # user, several servers, the rest


def opened(engine: sa.Engine | AsyncEngine | str) -> sa.Engine | AsyncEngine:
    """Returns the engine, or makes one for a URL."""
    if not isinstance(engine, str):
        return engine
    made = _postgres_engine(engine) if is_postgres(engine) else sa.create_engine(engine)
    if not made.dialect.is_async:
        return made
    from sqlalchemy.ext.asyncio import AsyncEngine

    return AsyncEngine(made)


def _postgres_engine(text: str) -> sa.Engine:
    """Also takes the URLs of the log and the history, which SQLAlchemy does not understand: with ``postgres://``,
    with several servers, or with ``schema``. That schema is only for the log and the history."""
    scheme, _, rest = text.partition("://")
    driver = scheme.partition("+")[2]
    hosts: list[str] = []
    if (found := _SERVERS.fullmatch(rest)) is not None:
        hosts = found[2].split(",")
        rest = found[1] + found[3]
    url = sa.make_url(f"postgresql{'+' if driver else ''}{driver}://{rest}")
    url = url.difference_update_query(["schema"])
    if hosts:
        places = [sa.make_url(f"postgresql://{host}") for host in hosts]
        several = {
            "host": ",".join(place.host or "" for place in places),
            "port": ",".join(str(place.port or url.query.get("port", 5432)) for place in places),
            "target_session_attrs": url.query.get("target_session_attrs", "read-write"),
        }
        url = url.update_query_dict(several)
    if not driver and find_spec(url.get_driver_name()) is None:
        # SQLAlchemy 2.0 expects psycopg2, and 2.1 psycopg. Take the one that is installed.
        other = "psycopg2" if find_spec("psycopg2") else "psycopg"
        url = url.set(drivername=f"postgresql+{other}")
    # Behind a pooler, the statements that psycopg prepares by itself would stay on the application's connections.
    unprepared = (
        {"prepare_threshold": None} if url.get_driver_name().removesuffix("_async") == "psycopg" else {}
    )
    return sa.create_engine(url, connect_args=unprepared)


def inner(engine: sa.Engine | AsyncEngine) -> sa.Engine:
    """Returns the engine that does the work of an AsyncEngine, or the engine itself."""
    return engine if isinstance(engine, sa.Engine) else engine.sync_engine


def with_own_pool(engine: sa.Engine) -> sa.Engine:
    """Returns an engine for the same database that shares no connection with this one. Connections of an async
    driver belong to the event loop that has opened them."""
    return sa.Engine(engine.pool.recreate(), engine.dialect, engine.url)


def executor(connection: sa.Connection) -> Execute:
    def execute(statement: str, *parameters: Mapping[str, Any]) -> Sequence[Sequence[Any]]:
        found = connection.execute(sa.text(statement), list(parameters) or None)
        return found.all() if found.returns_rows else ()

    return execute


def is_autocommit(target: sa.Engine | sa.Connection) -> bool:
    driver = target.connection.dbapi_connection if isinstance(target, sa.Connection) else None
    # SQLite's driver cannot tell yet, because an application's own listener may still send the BEGIN.
    if target.dialect.name != "sqlite" and driver is not None and drivers.commits_at_once(driver):
        return True
    level = target.get_execution_options().get("isolation_level")
    if level is None:
        # SQLAlchemy has no public way to ask for the level that was given to create_engine.
        level = getattr(target.dialect, "_on_connect_isolation_level", None)
    return level == "AUTOCOMMIT"


def begin(lent: Any) -> None:
    if drivers.commits_at_once(lent.dbapi_connection):
        drivers.run(lent.dbapi_connection, "BEGIN")


@contextmanager
def real_transaction(
    connection: sa.Connection, begin: Callable[[Any], None] = begin, commits: bool = True
) -> Iterator[None]:
    """A transaction of ours, also if the driver has autocommit. ``begin`` gets the lent connection. It is called
    after the application's listeners, which may send a BEGIN, as SQLAlchemy recommends for SQLite."""
    how = "ROLLBACK"
    lent = connection.connection
    try:
        with connection.begin() as transaction:
            begin(lent)
            yield
            if not commits:
                transaction.rollback()
        how = "COMMIT" if commits else "ROLLBACK"
    finally:
        driver = lent.dbapi_connection
        if driver is not None and drivers.in_transaction(driver):
            drivers.end(driver, how)


def is_in_memory(url: sa.URL) -> bool:
    is_temporary = url.database in (None, "", ":memory:") or url.query.get("mode") == "memory"
    return url.get_backend_name() == "sqlite" and is_temporary


def place_of(url: sa.URL) -> str | None:
    """Returns a text that identifies the database, and is the same for all drivers; None if the URL does not
    tell."""
    if url.get_backend_name() == "sqlite":
        path = url.database or ""
        return None if path in ("", ":memory:") or path.startswith("file:") else os.path.realpath(path)
    if not url.database or "host" in url.query:
        return None
    is_here = url.host in (None, "", "localhost", "127.0.0.1", "::1")
    return f"{'localhost' if is_here else url.host}:{url.port or 5432}/{url.database}"


def check_dialect(engine: sa.Engine, what: str) -> None:
    """Raises InvalidHandler if ``what`` cannot work with this kind of database."""
    if engine.dialect.name not in DIALECTS:
        raise InvalidHandler(f"{what} knows {' and '.join(DIALECTS)}, and not {engine.dialect.name}")


def create_table(connection: sa.Connection, table: sa.Table) -> None:
    """Creates the table if there is none. Ends the transaction. Raises OncekeeperError if a newer release has
    changed the table."""
    check_format(table.name, table_format(connection, table))
    try:
        table.create(connection, checkfirst=True)
        connection.commit()
    except DBAPIError:
        # Another worker or thread may have created the table after we had looked for it.
        connection.rollback()
        if not sa.inspect(connection).has_table(table.name, table.schema):
            raise


def table_format(connection: sa.Connection, table: sa.Table) -> int:
    """Returns the format of one of our tables in a user's database."""
    if not sa.inspect(connection).has_table(FORMATS_TABLE, table.schema):
        return 1
    formats = sa.table(FORMATS_TABLE, sa.column("name"), sa.column("format"), schema=table.schema)
    return int(connection.scalar(sa.select(formats.c.format).where(formats.c.name == table.name)) or 1)
