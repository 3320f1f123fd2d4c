"""Creates or opens a cluster that is all in one schema of PostgreSQL.

The log's table ``meta`` has what ``cluster.json`` and ``secret`` have for nodes with disks. Its row ``diskless``
tells such a cluster from the log of Raft nodes, and has the oldest version of the tables that a process must know.
The row ``tables`` has their real version. So a migration that only adds leaves running processes of the former
release at work, and lets further ones start.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Mapping
from contextlib import closing, suppress
from dataclasses import dataclass, field
from pathlib import Path

import psycopg

from oncekeeper.diskless import backlog_tables, history_tables, ledger_tables, passes, questions
from oncekeeper.diskless.questions import MOVED as MOVED
from oncekeeper.errors import LogUnusable
from oncekeeper.log.plugins import LogAddress, ring_of
from oncekeeper.log.port import LogMissing
from oncekeeper.log.postgresql import origin
from oncekeeper.log.postgresql.address import PostgresAddress, parse_url, unusable
from oncekeeper.log.postgresql.connection import Connection
from oncekeeper.log.postgresql.lives import VERSION
from oncekeeper.log.postgresql.provider_urls import public_url
from oncekeeper.log.postgresql.schema import DISKLESS, check_server, create_tables, lock_schema
from oncekeeper.log.postgresql.urls import OWN_SCHEMA, has_schema, has_table, hiding_schema, missing_right
from oncekeeper.text.variables import variable

KEYS_VARIABLE = "ONCEKEEPER_ENCRYPTION_KEYS"
_ENCRYPTS = "encrypts"
_VERSION_1 = (ledger_tables.SCHEMA, questions.SCHEMA, history_tables.SCHEMA)
_VERSION_2: tuple[str, ...] = (
    # Processes of version 1 go on working with these tables.
    origin.SCHEMA,
    passes.SCHEMA,
    backlog_tables.SCHEMA,
)
MIGRATIONS: tuple[tuple[str, ...], ...] = (_VERSION_1, _VERSION_2)
"""Item N leads from version N to version N + 1. A released item never changes."""
OLDEST_READER = 1
"""Processes that know the tables up to this version can use the newest ones."""
LOCK_MS = 500
"""A migration waits this long for a table, and then begins again. All who need that table wait behind it."""
_AGAIN_S = 1.0
_TRIES = 40
# Running processes may have other users, who must be able to use the new tables as they use the old ones.
_META = "pg_class m WHERE m.oid = (SELECT tableoid FROM meta LIMIT 1)"
_AS_OWNER = (
    f"SELECT set_config('role', pg_get_userbyid(relowner), true) FROM {_META}"
    " AND pg_has_role(relowner, 'MEMBER') AND has_schema_privilege(relowner, relnamespace, 'CREATE')"
)
_GRANTS = (
    "SELECT c.oid::regclass::text, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END,"
    f" string_agg(privilege_type, ', ') FROM (SELECT * FROM {_META}) old, aclexplode(old.relacl), pg_class c"
    " WHERE c.relnamespace = old.relnamespace AND c.relkind IN ('r', 'v') AND grantee <> c.relowner"
    " AND c.xmin::text = (txid_current() & 4294967295)::text GROUP BY 1, 2"
)
HISTORY_TABLES = ["about", "lives", "causes", "attempts", "events"]  # the first container creates them


@dataclass(frozen=True)
class Identity:
    cluster_id: str
    bloom_seed: int
    partitions: int
    secret: bytes = field(repr=False)
    log: LogAddress
    """Its URL has no password (oncekeeper/log/postgresql/provider_urls.py)."""
    version: int
    """That of the tables. It is below the newest one until a container of this release has started."""


def open_cluster(
    url: str, *, create: bool, migrate: bool = True, partitions: int = 12, encryption_keys: str = ""
) -> Identity:
    """Returns the cluster at a URL. With ``create``, first creates its tables, or migrates them unless ``migrate``
    is false. ``partitions`` is only for a new cluster. ``encryption_keys``: where the keys are, if
    ONCEKEEPER_ENCRYPTION_KEYS does not say it.

    Raises LogMissing if there is no cluster, and else LogUnusable."""
    try:
        url = public_url(url)
        address = parse_url(url, "the database's URL")
    except ValueError as error:
        raise LogUnusable(str(error)) from None
    try:
        connection = Connection(address)
        with closing(connection.raw):
            return identity_at(connection, url, create, partitions, encryption_keys, migrate)
    except psycopg.Error as error:
        raise unusable(address, error) from error


def identity_at(
    connection: Connection,
    url: str,
    create: bool,
    partitions: int = 12,
    encryption_keys: str = "",
    migrate: bool = True,
) -> Identity:
    """Does ``open_cluster`` for a URL without a password. Also raises psycopg.Error."""
    address = parse_url(url)
    meta = _prepared(connection, address, create, create and migrate, partitions)
    log = LogAddress(
        url=url,
        directory=Path.cwd(),
        cluster_id=meta["cluster_id"],
        partitions=int(meta["partitions"]),
        encryption_keys=encryption_keys or variable(KEYS_VARIABLE, refusal=LogUnusable),
    )
    # The database says only that there are keys. If it named their source, its users could make us run a command.
    if _ENCRYPTS in meta and not log.encryption_keys:
        raise LogUnusable(
            f"{address}: this cluster encrypts its tasks: set {KEYS_VARIABLE} as for its containers"
        )
    if create and (encrypts := bool(ring_of(log).writes)) != (_ENCRYPTS in meta):
        add = "INSERT INTO meta VALUES (?, '') ON CONFLICT DO NOTHING"
        delete = "DELETE FROM meta WHERE name = ?"
        connection.execute(add if encrypts else delete, (_ENCRYPTS,))
    return Identity(
        cluster_id=log.cluster_id,
        bloom_seed=int(meta["bloom_seed"]),
        partitions=log.partitions,
        secret=bytes.fromhex(meta["secret"]),
        log=log,
        version=_version(meta, address),
    )


def _prepared(
    connection: Connection, address: PostgresAddress, create: bool, migrate: bool, partitions: int
) -> dict[str, str]:
    check_server(connection, address)
    try:
        meta = _meta(connection)
        version = _version(meta, address)
        if version >= len(MIGRATIONS) or (version and not migrate):
            return meta
        if not create:
            raise LogMissing(
                f"{address}: there is no cluster here yet. "
                "Start Celery's worker, or a container: oncekeeper run MODULE:APP"
            )
        for _ in range(_TRIES - 1):
            with suppress(psycopg.errors.LockNotAvailable, psycopg.errors.DeadlockDetected):
                return _migrated(connection, address, partitions)
            time.sleep(_AGAIN_S)
        return _migrated(connection, address, partitions)
    except psycopg.errors.InsufficientPrivilege as error:
        raise LogUnusable(f"{address}: {error.diag.message_primary}. {_way_out(connection)}") from None
    except (psycopg.errors.DuplicateTable, psycopg.errors.UndefinedColumn) as error:
        raise _taken(address, str(error.diag.message_primary)) from None


def _meta(connection: Connection) -> dict[str, str]:
    if not has_table(connection.raw, connection.schema, "meta"):
        return {}
    return dict(connection.execute("SELECT name, value FROM meta").fetchall())


def _version(meta: Mapping[str, str], address: PostgresAddress) -> int:
    """Returns 0 if there are no tables. Raises LogUnusable if we must not use them."""
    if "cluster_id" not in meta:
        return 0
    if DISKLESS not in meta:
        raise LogUnusable(
            f"{address}: is the task log of nodes with disks. Name that cluster by its data directory, or by the "
            "addresses that `oncekeeper cluster env` prints. For a new cluster, add schema=NAME to the URL"
        )
    if not meta[DISKLESS].isdecimal() or int(meta[DISKLESS]) > len(MIGRATIONS):
        raise LogUnusable(
            f"{address}: has format {meta[DISKLESS]}, and this version reads up to {len(MIGRATIONS)}: use the "
            "version of Oncekeeper that wrote it"
        )
    return int(meta.get(VERSION, meta[DISKLESS]))


def _migrated(connection: Connection, address: PostgresAddress, partitions: int) -> dict[str, str]:
    with connection.transaction():
        lock_schema(connection)
        connection.execute(f"SET LOCAL lock_timeout = {LOCK_MS}")
        _migrate(connection, address, partitions)
        return _meta(connection)


def _migrate(connection: Connection, address: PostgresAddress, partitions: int) -> None:
    found = _version(_meta(connection), address)
    if found >= len(MIGRATIONS):
        return  # another process was first
    if found:
        connection.execute(_AS_OWNER)
    else:
        _check_place(connection, address)
        create_tables(connection, partitions, secrets.token_hex(16))
        rows = {DISKLESS: "0", "bloom_seed": str(secrets.randbits(32)), "secret": secrets.token_hex(32)}
        connection.executemany("INSERT INTO meta VALUES (?, ?)", list(rows.items()))
    for migration in MIGRATIONS[found:]:
        for statements in migration:
            connection.raw.execute(statements.format(schema=f'"{connection.schema}"').encode())
    for table, user, rights in connection.execute(_GRANTS).fetchall() if found else ():
        connection.raw.execute(f"GRANT {rights} ON {table} TO {user}".encode())
    for name, version in (DISKLESS, OLDEST_READER), (VERSION, len(MIGRATIONS)):
        connection.execute(
            "INSERT INTO meta VALUES (?, ?) ON CONFLICT (name) DO UPDATE SET value = excluded.value",
            (name, str(version)),
        )
    if not found and (names := _names_in_use(connection)):
        raise _taken(address, f"ours would take or hide {', '.join(names)}")


def _check_place(connection: Connection, address: PostgresAddress) -> None:
    raw = connection.raw
    schema = connection.schema
    if (encoding := raw.info.parameter_status("server_encoding")) != "UTF8":
        raise LogUnusable(f"{address}: the database has the encoding {encoding}: use one with UTF8")
    # A new schema with the user's name would also get the application's new tables. One that exists may be the
    # only one that the user has.
    if not has_schema(raw, schema) and (hiding := hiding_schema(raw, schema)):
        raise LogUnusable(f"{address}: {hiding}")


def _names_in_use(connection: Connection) -> list[str]:
    """Returns the application's tables whose names our new tables need, in our schema or on the search path."""
    found = connection.execute(
        "WITH named AS (SELECT nspname, relname, c.xmin FROM pg_class c JOIN pg_namespace n"
        "  ON n.oid = relnamespace WHERE relkind IN ('r', 'p', 'v', 'm', 'f'))"
        " SELECT nspname || '.' || relname FROM named WHERE nspname = ?1 AND relname = ANY(?2::name[])"
        " OR nspname <> ?1 AND ARRAY[nspname, ?1] <@ current_schemas(false) AND (relname = ANY(?2::name[])"
        "  OR relname IN (SELECT relname FROM named WHERE xmin = (SELECT xmin FROM meta LIMIT 1))) ORDER BY 1",
        (connection.schema, HISTORY_TABLES),
    )
    return [name for (name,) in found.fetchall()]


def _taken(address: PostgresAddress, reason: str) -> LogUnusable:
    return LogUnusable(
        f"{address}: other tables are in the way ({reason}). Give Oncekeeper a schema of its own, by "
        f"{OWN_SCHEMA}=NAME in the URL"
    )


def _way_out(connection: Connection) -> str:
    right = missing_right(connection.raw, connection.schema, "meta")
    if has_table(connection.raw, connection.schema, "meta"):
        return right
    usable = connection.execute(
        "SELECT nspname::text FROM pg_namespace WHERE has_schema_privilege(oid, 'CREATE')"
        " AND nspname !~ '^pg_' ORDER BY nspname = 'public', nspname LIMIT 1"
    ).fetchone()
    if usable is None:
        return right
    return f"Use a schema that you have, by the parameter {OWN_SCHEMA}={usable[0]} in the URL. Or: {right}"
