"""Stored replicas in this process, on a real PostgreSQL."""

from __future__ import annotations

from contextlib import asynccontextmanager, closing
from uuid import uuid4

from oncekeeper.diskless.schema import open_cluster
from oncekeeper.log.postgresql.address import parse_url
from oncekeeper.log.postgresql.connection import Connection
from oncekeeper.raft.stored.postgresql import PostgresRows
from oncekeeper.raft.stored.replica import StoredReplica
from tests.support.raft_machine import TallyMachine


def connected(url):
    return closing(Connection(parse_url(url)))


def new_list(port):
    """Returns the URL of a new schema with the ledger's tables."""
    schema = f"s{uuid4().hex}"
    url = f"postgresql://postgres@127.0.0.1:{port}/postgres?schema={schema}"
    open_cluster(url, create=True, partitions=1)
    return url


@asynccontextmanager
async def stored(url, machine=None, **options):
    unheard = dict.fromkeys(
        ("on_applied", "on_status", "on_fatal", "on_restored", "on_members"), lambda *_: None
    )
    rows = PostgresRows(parse_url(url))
    replica = StoredReplica(uuid4().hex, machine or TallyMachine(), rows, tuple, **unheard | options)
    await replica.start()
    try:
        yield replica
    finally:
        await replica.stop()
