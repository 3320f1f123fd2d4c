"""What the outbox and the marks need of a user's database. SQLAlchemy and Django each implement it.

The statements are plain SQL that PostgreSQL and SQLite both understand. They name their parameters as in ``:app``,
and have no other colon and no percent sign. Double quotes are only around names."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol

from oncekeeper.errors import OncekeeperError
from oncekeeper.message.formats import too_new

DIALECTS = ("postgresql", "sqlite")
TABLE_FORMAT = 1


class Execute(Protocol):
    def __call__(self, statement: str, *parameters: Mapping[str, Any]) -> Sequence[Sequence[Any]]:
        """Runs a statement once, or once for each set of parameters. Returns its rows, if it has any."""
        ...


class UserDatabase(Protocol):
    """A database of the application, with connections that the application's library makes."""

    @property
    def dialect(self) -> str:
        """One of "postgresql" and "sqlite". An outbox may also be in "mysql"."""
        ...

    @property
    def file(self) -> str | None:
        """The real path of an SQLite database; None if it is no file."""
        ...

    def prepare(self) -> None:
        """Creates the outbox's table, or raises an error that says how to get it."""
        ...

    def transaction(self, writes: bool = True) -> AbstractContextManager[Execute]:
        """Commits at the end of the block, unless it raises. On PostgreSQL it is READ COMMITTED. Only the thread
        that moves rows calls it, and may keep its connection."""
        ...

    def read(
        self, statement: str, parameters: Mapping[str, Any], is_apart: bool = False
    ) -> Sequence[Sequence[Any]]:
        """Returns the rows of a query. Any thread may call it, and no new connection stays with that thread.
        ``is_apart``: the caller is the application, which may hold the last connection of its pool."""
        ...


def check_format(table: str, found: int) -> None:
    """Raises OncekeeperError if a newer release has changed one of our tables."""
    if why := too_new(found, TABLE_FORMAT):
        raise OncekeeperError(f"table {table}: {why}")
