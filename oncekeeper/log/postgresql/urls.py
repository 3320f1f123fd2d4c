"""What the task log and the history in PostgreSQL have in common: their URLs, the rights that they need, and
how they behave in a database that an application uses, too.

Importing this module does not need psycopg.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote

if TYPE_CHECKING:
    import psycopg

SCHEMA_DEFAULT = "oncekeeper"
OWN_SCHEMA = "oncekeeper_schema"
"""Another name of the parameter ``schema``, for a URL in which that one is meant for the application."""
_SCHEME = r"postgres(?:ql)?(?:\+\w+)?://"  # SQLAlchemy's URLs also name a driver
_SCHEMA = re.compile(r"(?!pg_)[a-z_][a-z0-9_]{0,62}")
# Only URLs that PostgreSQL's library reads as we do. Otherwise it could take a part of a password for the name of a
# host, and its error message would show it.
_CHAR = r"[^/?#@%\s]|%(?!00)[0-9A-Fa-f]{2}"
_URL = re.compile(rf"{_SCHEME}(?:(?:{_CHAR})*@)?(?:{_CHAR})*(?:/(?:{_CHAR})*)?(?:\?(?:{_CHAR}|[/?@])*)?")
_PASSWORD = re.compile(r"(://[^:/?@]*:)[^/?@]*(?=@)|([?&]\w*(?:password|secret)=)[^&]*")


def is_postgres(url: str) -> bool:
    return re.match(_SCHEME, url) is not None


def is_clear(url: str) -> bool:
    """Whether PostgreSQL's library reads the URL as people do. If not, never show it: a password could be anywhere
    in it."""
    return _URL.fullmatch(url) is not None


def without_password(url: str) -> str:
    return _PASSWORD.sub(r"\1\2…", url)


def split_schema(url: str) -> tuple[str, str]:
    """Takes out of a URL what PostgreSQL's library does not know: the name of a driver, and the parameter
    ``schema``. Returns the rest and the schema. Raises ValueError."""
    address, _, query = re.sub(f"^{_SCHEME}", "postgresql://", url).partition("?")
    schema = SCHEMA_DEFAULT
    others = []
    for option in filter(None, query.split("&")):
        name, _, value = option.partition("=")
        if name in ("schema", OWN_SCHEMA):
            schema = unquote(value)
        else:
            others.append(option)
    if not _SCHEMA.fullmatch(schema):
        raise ValueError(
            f"schema={schema!r} must be of lower-case letters, digits and _, at most 63, and not begin with a "
            "digit or pg_"
        )
    return "?".join(filter(None, (address, "&".join(others)))), schema


def has_schema(connection: psycopg.Connection[Any], schema: str) -> bool:
    return bool(connection.execute("SELECT FROM pg_namespace WHERE nspname = %s", (schema,)).fetchall())


def has_table(connection: psycopg.Connection[Any], schema: str, table: str) -> bool:
    return owner_of(connection, schema, table) is not None


def owner_of(connection: psycopg.Connection[Any], schema: str, table: str) -> str | None:
    """Returns None if there is no such table."""
    # Not to_regclass(): within a transaction it would not see what another process has created since.
    found = connection.execute(
        "SELECT tableowner FROM pg_tables WHERE schemaname = %s AND tablename = %s", (schema, table)
    ).fetchall()
    return str(found[0][0]) if found else None


def missing_right(connection: psycopg.Connection[Any], schema: str, table: str) -> str:
    """Says what an administrator must run so that the user of this connection may create the schema with this
    table, or use them."""
    user = connection.info.user
    if not has_schema(connection, schema):
        statement = f'CREATE SCHEMA "{schema}" AUTHORIZATION "{user}"'
    elif (owner := owner_of(connection, schema, table)) is None:
        statement = f'GRANT USAGE, CREATE ON SCHEMA "{schema}" TO "{user}"'
    else:
        statement = f'GRANT "{owner}" TO "{user}"'
    return f"Let an administrator of the database {connection.info.dbname} run: {statement}"


def hiding_schema(connection: psycopg.Connection[Any], schema: str) -> str:
    """Says why our tables must not be created in this schema; "" if they may.

    PostgreSQL looks for a user's tables first in the schema with that user's name. So the user would find our
    ``events`` or ``keys`` instead of its own, and would create its new tables among ours."""
    found = connection.execute(
        "SELECT FROM pg_roles WHERE rolname = %s AND rolcanlogin AND pg_has_role(oid, current_user, 'USAGE')",
        (schema,),
    ).fetchall()
    if not found or schema == SCHEMA_DEFAULT:  # a user of that name is ours
        return ""
    return (
        f'the user "{schema}" looks for its tables first in the schema of its name, so ours would hide them. '
        f"Choose another name, such as ?schema={f'oncekeeper_{schema}'[:63]}"
    )


def end_silent_writers(connection: psycopg.Connection[Any], schema: str, table: str, silent_s: float) -> None:
    """Ends those of our own connections that have locked rows of this table, and whose client has said nothing for
    so long. Their transactions are rolled back. Raises psycopg.Error.

    PostgreSQL's idle_in_transaction_session_timeout does not apply if a client is suspended while it sends a
    pipeline or a COPY. Connections of other programs, or of a user whose rights we lack, are left alone."""
    connection.execute(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
        " WHERE datname = current_database() AND application_name = current_setting('application_name')"
        " AND pg_has_role(usesysid, 'USAGE') AND pid <> pg_backend_pid() AND wait_event_type = 'Client'"
        " AND state_change < clock_timestamp() - %s * interval '1 second'"
        " AND pid IN (SELECT pid FROM pg_locks WHERE relation = to_regclass(%s)"
        "  AND granted AND mode IN ('RowShareLock', 'RowExclusiveLock'))",
        (silent_s, f'"{schema}".{table}'),
    )
