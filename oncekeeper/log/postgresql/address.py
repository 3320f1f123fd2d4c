"""Reads the URL of a log in PostgreSQL: ``postgresql://USER@HOST[:PORT]/DATABASE[?schema=NAME&…]``."""

from __future__ import annotations

import msgspec
import psycopg
from psycopg.conninfo import conninfo_to_dict

from oncekeeper.errors import LogUnusable
from oncekeeper.log.port import LoginRefused
from oncekeeper.log.postgresql.provider_urls import secrets_of
from oncekeeper.log.postgresql.server_record import REFUSALS, Hindrance, hindrance_of
from oncekeeper.log.postgresql.urls import is_clear, split_schema


class PostgresAddress(msgspec.Struct, frozen=True):
    parameters: dict[str, object]  # of libpq
    schema: str  # the PostgreSQL schema that has the log's tables
    name: str  # for messages

    def __repr__(self) -> str:
        return self.name  # the parameters may have a password


def parse_url(url: str, called: str = "log") -> PostgresAddress:
    """Raises ValueError, which says what is wrong, and never has a password. ``called``: its name for the URL."""
    form = f"{called} must be postgresql://USER@HOST:PORT/DATABASE, and may end in ?schema=NAME"
    if not is_clear(url):
        raise ValueError(f"{form}. In a name, write special characters as %40 for @, %2F for /, %25 for %")
    try:
        address, schema = split_schema(url)
    except ValueError as error:
        raise ValueError(f"{called}: {error}") from None
    try:
        given = conninfo_to_dict(address)
    except psycopg.ProgrammingError as error:
        raise ValueError(f"{form}: {str(error).strip()}") from None
    if any(name.endswith(("password", "secret")) for name in given):
        # The URL is in cluster.json, and nodes show it in their status.
        raise ValueError(
            "log: its URL must have no password. Put the password into ~/.pgpass, or into the variable PGPASSWORD "
            "or PGPASSFILE, for nodes and clients"
        )
    place = f"{given.get('host', 'localhost')}/{given.get('dbname', given.get('user', ''))}"
    return PostgresAddress({**given, **secrets_of(url)}, schema, f"PostgreSQL {place}, schema {schema}")


def unusable(address: PostgresAddress, error: psycopg.Error) -> LogUnusable:
    kind = LoginRefused if hindrance_of(error) in (*REFUSALS, Hindrance.FULL) else LogUnusable
    return kind(f"{address}: {' '.join(str(error).split())}")
