"""Adds the index of runs to tables that release 0.3.0 or an earlier one has made. Writers go on meanwhile."""

from __future__ import annotations

from contextlib import closing

import psycopg

from oncekeeper.errors import LogUnusable
from oncekeeper.log.postgresql.address import PostgresAddress
from oncekeeper.log.postgresql.connection import Connection
from oncekeeper.log.postgresql.schema import RUN_INDEX

HAS_RUN_INDEX = "SELECT 1 FROM pg_index WHERE indexrelid = to_regclass(?) AND indisvalid"
_IS_BEING_BUILT = (
    "SELECT 1 FROM pg_stat_progress_create_index"
    " WHERE relid = to_regclass(?) AND datname = current_database()"
)


def run_index_name(schema: str) -> str:
    return f'"{schema}".runs_by_age'


def add_run_index(address: PostgresAddress) -> None:
    """Does nothing while another process builds the index. Raises LogUnusable."""
    schema = f'"{address.schema}"'
    name = run_index_name(address.schema)
    try:
        with closing(Connection(address)) as connection, connection.patient():
            if connection.execute(_IS_BEING_BUILT, (f"{schema}.aside",)).fetchall():
                return
            if connection.execute(HAS_RUN_INDEX, (name,)).fetchall():
                return
            # A build that was cut off has left an index which no query uses.
            connection.raw.execute(f"DROP INDEX CONCURRENTLY IF EXISTS {name}".encode())
            connection.raw.execute(f"CREATE INDEX CONCURRENTLY {RUN_INDEX.format(schema=schema)}".encode())
    except psycopg.Error as error:
        raise LogUnusable(f"{address}: {' '.join(str(error).split())}") from error
