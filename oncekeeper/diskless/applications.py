"""Says which applications a cluster in PostgreSQL belongs to, and refuses others.

Two applications that get the same URL would read each other's tasks, and replace each other's schedules. So the
first container writes its application's name into the table ``meta``, and a person can add more names.

Release 0.3.0 wrote no name. For the time before the first name, the history says which applications have run.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Callable, Collection, Iterator
from contextlib import closing, contextmanager

import msgspec
import psycopg
from msgspec.structs import replace

from oncekeeper.errors import OncekeeperError
from oncekeeper.log.postgresql.address import parse_url, unusable
from oncekeeper.log.postgresql.connection import Connection
from oncekeeper.log.postgresql.urls import has_table
from oncekeeper.text.words import with_and

_ROW = "applications"
_PLACE_ROW = "place"
_SAMPLE_MAX = 100
_BUILT_IN = re.compile(r"celery\.(celery\.|beat:)|[^.]+\.(oncekeeper[.:]|on_(dead|held)$)")
"""The handlers that different projects have in common."""
_NOW_MS = "SELECT (extract(epoch FROM now()) * 1000)::bigint"


class OtherApplication(OncekeeperError):
    """The cluster belongs to another application."""


class Application(msgspec.Struct, frozen=True):
    name: str
    """That of its App. For Celery and Django, whose Apps all have one name, a colon and the project's follow."""
    prefix: str
    """The name of its App, with which the names of its handlers begin."""
    handlers: tuple[str, ...] = ()

    @property
    def digests(self) -> set[int]:
        return _digests(self.handlers)


class _Names(msgspec.Struct, frozen=True):
    """The row of ``meta``."""

    names: tuple[str, ...] = ()
    unnamed_until_ms: int = 0
    """Applications that have run before this time count, too."""
    sample: tuple[int, ...] = ()
    """Digests of some of their handlers. One project may have several names, as with two modules of settings."""


def admit(url: str, application: Application) -> None:
    """For a container. Raises OtherApplication or LogUnusable."""
    with _connected(url) as connection:
        _change(connection, lambda known: _with(connection, url, known, application))
        connection.execute(
            "INSERT INTO meta VALUES (?1, ?2) ON CONFLICT (name) DO UPDATE SET value = ?2 WHERE meta.value <> ?2",
            (_PLACE_ROW, _place(connection)),
        )


def is_containers_place(connection: Connection) -> bool:
    """Whether the last container that was admitted had this connection's address. A copy keeps the original's."""
    same = "SELECT FROM meta WHERE name = ? AND value = ?"
    return connection.execute(same, (_PLACE_ROW, _place(connection))).rowcount > 0


def _place(connection: Connection) -> str:
    server = connection.raw.info
    return f"{server.host}:{server.port}/{server.dbname}/{connection.schema}"


def check_submitter(url: str, application: Application) -> None:
    """For a program that submits tasks of this application. Changes nothing. Raises as ``admit``."""
    with _connected(url) as connection:
        known = _read(connection)[1] if has_table(connection.raw, connection.schema, "meta") else _Names()
        # A program may have imported too few handlers to tell projects with the same prefix apart.
        if known.names and not _has_prefix(known, application):
            _with(connection, url, known, application)


def change_names(url: str, add: Collection[str], remove: Collection[str]) -> tuple[str, ...]:
    """Returns the names after the change. Raises ValueError or LogUnusable."""

    def changed(known: _Names) -> _Names:
        if unknown := sorted({*remove} - {*known.names}):
            raise ValueError(
                f"{unknown[0]!r} is none of the applications: {', '.join(known.names) or 'none'}"
            )
        names = tuple(name for name in dict.fromkeys((*known.names, *add)) if name not in remove)
        return _Names(names) if remove else replace(known, names=names)

    with _connected(url) as connection:
        return (_change(connection, changed) if add or remove else _read(connection)[1]).names


@contextmanager
def _connected(url: str) -> Iterator[Connection]:
    address = parse_url(url)
    try:
        with closing(Connection(address)) as connection:
            yield connection
    except psycopg.Error as error:
        raise unusable(address, error) from error


def _read(connection: Connection) -> tuple[str, _Names]:
    """Returns the row's text, which is "" if there is no row, and what it says."""
    row = connection.execute("SELECT value FROM meta WHERE name = ?", (_ROW,)).fetchone()
    if row is None:
        ((now_ms,),) = connection.execute(_NOW_MS).fetchall()
        return "", _Names((), now_ms)
    return row[0], msgspec.json.decode(row[0], type=_Names)


def _change(connection: Connection, change: Callable[[_Names], _Names]) -> _Names:
    """Of two applications that start together, only one can be the first."""
    while True:
        text, known = _read(connection)
        if (wanted := change(known)) == known:
            return known
        written = connection.execute(
            "INSERT INTO meta VALUES (?1, ?2) ON CONFLICT (name) DO UPDATE SET value = ?2 WHERE meta.value = ?3"
            " RETURNING 1",
            (_ROW, msgspec.json.encode(wanted).decode(), text),
        )
        if written.fetchall():
            return wanted


def _with(connection: Connection, url: str, known: _Names, application: Application) -> _Names:
    """Returns the names with that of this application. Raises OtherApplication."""
    if application.name in known.names:
        return known
    earlier = _earlier_handlers(connection, known.unnamed_until_ms)
    prefixes = {handler.partition(".")[0] for handler in earlier}
    if _has_prefix(known, application):
        is_known = not application.digests.isdisjoint({*known.sample, *_digests(earlier)})
    else:
        is_known = any(handler.startswith(f"{application.prefix}.") for handler in earlier)
    if is_known or not (known.names or earlier):
        sample = {*known.sample, *sorted(application.digests)[:_SAMPLE_MAX]}
        return _Names((*known.names, application.name), known.unnamed_until_ms, tuple(sorted(sample)))
    owners = with_and([repr(name) for name in known.names or sorted(prefixes)])
    raise OtherApplication(
        f"{parse_url(url)} belongs to the application {owners}, and this is {application.name!r}. Give it a schema "
        f"of its own: add schema=NAME to its URL. If it was renamed, or shall share the cluster, run first: "
        f"oncekeeper database apps --add {application.name}"
    )


def _has_prefix(known: _Names, application: Application) -> bool:
    return any(name.partition(":")[0] == application.prefix for name in known.names)


def _digests(handlers: Collection[str]) -> set[int]:
    return {zlib.crc32(name.encode()) for name in handlers if not _BUILT_IN.match(name)}


def _earlier_handlers(connection: Connection, until_ms: int) -> list[str]:
    """Returns the handlers that ran before this time."""
    if not until_ms or not has_table(connection.raw, connection.schema, "attempts"):
        return []
    # The index of the handlers gives each next name at once, however many attempts there are.
    table = f'"{connection.schema}".attempts'
    rows = connection.execute(
        f"WITH RECURSIVE seen (name) AS (SELECT min(handler) FROM {table} UNION ALL"
        f"  SELECT (SELECT min(handler) FROM {table} WHERE handler > name) FROM seen WHERE name IS NOT NULL)"
        " SELECT name FROM seen WHERE name <> ''"
        f" AND (SELECT min(ended_at) FROM {table} WHERE handler = name) < to_timestamp(?::bigint / 1000.0)",
        (until_ms,),
    )
    return [name for (name,) in rows.fetchall()]
