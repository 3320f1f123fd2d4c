"""Moves a cluster from containers to Raft nodes. Only the ledger moves: tasks and history stay in the database.

1. It makes the nodes' files in a draft, where no node can start.
2. It seals the ledger in the database, so that nothing changes it any more.
3. It gives each node that ledger as its snapshot, and renames the draft.
4. It writes into the database which directory has got the ledger. Two clusters with the same ledger would run each
   task twice, so only the first directory gets past this step.
5. It moves the files into their place.

After a crash at any step, the same call goes on. Until step 4, a call for another directory does so, too.
"""

from __future__ import annotations

import os
import secrets
import shutil
import socket
import time
from collections.abc import Callable, Mapping
from contextlib import closing
from pathlib import Path
from typing import Final

import psycopg

from oncekeeper.diskless.schema import MOVED, Identity
from oncekeeper.host.systems import wait_for_lock
from oncekeeper.log.generation import Generation, encode_generation
from oncekeeper.log.postgresql.address import parse_url
from oncekeeper.log.postgresql.connection import Connection
from oncekeeper.log.postgresql.provider_urls import secrets_of
from oncekeeper.log.postgresql.server_connection import ServerConnection
from oncekeeper.node.cluster.directory import UNBORN, ClusterDirectory, change_shared, exists, open_cluster
from oncekeeper.node.cluster.files import ClusterError, write_atomically
from oncekeeper.node.cluster.first_use import DRAFT, WHOLE, move_up
from oncekeeper.node.session.generation import progress_of
from oncekeeper.raft.consensus.snapshot_transfer import NO_OP_COMMAND
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.storage.store import mark_initialised, open_store
from oncekeeper.raft.stored.postgresql import load_ledger, read_standing, seal
from oncekeeper.raft.stored.replica import WRITE_S
from oncekeeper.raft.stored.rows import ListUnusable
from oncekeeper.text.text_files import read_text

MOVE_ID: Final = "move-id"
"""A file with a text that only this directory has."""

NODE_CONNECTIONS: Final = 7
"""Three for the log, two for the history, and one each for two workers. The shared writer needs one more."""
_CONNECTIONS_MAX: Final = """
SELECT least(
    current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int,
    CASE WHEN NOT rolsuper THEN least(nullif(rolconnlimit, -1), nullif(datconnlimit, -1)) END
) FROM pg_roles, pg_database WHERE rolname = session_user AND datname = current_database()
"""

Create = Callable[[Path, Mapping[str, object]], ClusterDirectory]
"""Makes the files of a cluster in a directory, with these shared settings."""


def move_to_nodes(identity: Identity, directory: Path, create: Create) -> ClusterDirectory:
    """Raises ClusterError or ConfigError."""
    address = parse_url(identity.log.url)
    if directory.is_file():
        raise ClusterError(f"{directory}: is a file; name a directory")
    directory.mkdir(parents=True, exist_ok=True)
    wait_for_lock(lock := os.open(directory, os.O_RDONLY))
    try:
        connection = Connection(address)
        with closing(connection.raw):
            _move(connection, identity, directory, create)
    except (psycopg.Error, ListUnusable) as error:
        raise ClusterError(f"{address}: {' '.join(str(error).split())}. Then repeat this command") from error
    finally:
        os.close(lock)
    return open_cluster(directory)


def _move(connection: Connection, identity: Identity, directory: Path, create: Create) -> None:
    id_file = directory / MOVE_ID
    if not _moved_to(connection):
        _refuse_other_files(directory)
        _refuse_missing_password(identity)
        _refuse_running(connection, identity)
        _draft(connection, identity, directory, create)
        connection.execute(
            "INSERT INTO meta VALUES (?, ?) ON CONFLICT DO NOTHING", (MOVED, read_text(id_file))
        )
    has_files = id_file.exists() and (exists(directory) or exists(directory / WHOLE))
    if (target := _moved_to(connection)) != (has_files and read_text(id_file)):
        raise ClusterError(f"this cluster was moved already, to {target.partition(' ')[2]}")
    if (directory / WHOLE).exists():
        move_up(directory)


def _moved_to(connection: Connection) -> str:
    found = connection.execute("SELECT value FROM meta WHERE name = ?", (MOVED,)).fetchone()
    return str(found[0]) if found else ""


def _refuse_other_files(directory: Path) -> None:
    names = {each.name for each in directory.iterdir()} - {DRAFT, WHOLE, "lost+found"}
    if any(MOVE_ID not in name for name in names):
        raise ClusterError(f"{directory}: is not empty; name a new or empty directory")


def _refuse_missing_password(identity: Identity) -> None:
    """Nodes with disks keep the URL in their files, so they get it without its password."""
    hidden = dict.fromkeys(secrets_of(identity.log.url))
    try:
        ServerConnection.open({**parse_url(identity.log.url).parameters, **hidden}, "command").close()
    except psycopg.OperationalError as error:
        raise ClusterError(
            "Raft nodes take the database's password from ~/.pgpass or PGPASSWORD, and not from its URL. Put it "
            f"there first. Without it, the database says: {' '.join(str(error).split())}"
        ) from None


def _refuse_running(connection: Connection, identity: Identity) -> None:
    """The seal would kill their tasks. Those that are dead or paused lose their sessions under the nodes."""
    ledger = Ledger(identity.bloom_seed)
    before = read_standing(connection, ledger)
    if ledger.sessions and not before.is_sealed:
        time.sleep(2 * WRITE_S)
        if read_standing(connection).number != before.number:
            names = ", ".join(sorted(each.node for each in ledger.sessions.values()))
            raise ClusterError(
                f"containers still run: {names}. Stop them first, so that their tasks can finish"
            )


def connections_for(nodes: int) -> int:
    return nodes * NODE_CONNECTIONS + 1


def _refuse_few_connections(connection: Connection, nodes: int) -> None:
    ((limit,),) = connection.execute(_CONNECTIONS_MAX).fetchall()
    if limit < connections_for(nodes) and connection.keeps_session():
        raise ClusterError(
            f"the database allows {limit} connections, but the nodes need {connections_for(nodes)}, and your "
            "handlers and programs need more. Raise the limit, use PgBouncer in transaction mode, or ask for "
            "fewer --nodes"
        )


def _draft(connection: Connection, identity: Identity, directory: Path, create: Create) -> None:
    for name in (DRAFT, WHOLE):
        shutil.rmtree(directory / name, ignore_errors=True)
    directory.chmod(0o700)
    url = identity.log.url
    shared = {
        "cluster_id": identity.cluster_id,
        "partitions": identity.partitions,
        "log": url,
        "history": url,
    }
    cluster = create(directory / DRAFT, shared)
    _refuse_few_connections(connection, len(cluster.peers))
    change_shared(cluster.dir, {"bloom_seed": identity.bloom_seed})
    seal(connection)
    ledger = Ledger(identity.bloom_seed)
    if index := load_ledger(connection, ledger):
        for node in cluster.here:
            _give_ledger(cluster, node, ledger, max(index, 2))  # entry 1 means an empty ledger to Raft
    # Containers keep no record of their ledger in the log. Without one, Raft nodes may refuse the log as new.
    record = encode_generation(Generation(progress=progress_of(ledger)))
    connection.execute("INSERT INTO meta VALUES ('generation', ?) ON CONFLICT DO NOTHING", (record,))
    cluster.dir.rename(directory / WHOLE)
    write_atomically(directory / MOVE_ID, f"{secrets.token_hex(16)} {directory} on {socket.gethostname()}")
    os.sync()


def _give_ledger(cluster: ClusterDirectory, node: str, ledger: Ledger, index: int) -> None:
    """Raft goes on after ``index``, so fences keep growing."""
    home = cluster.node_dir(node)
    term = 1
    journal, snapshots = open_store(home / "raft", cluster.cluster_id, has_peers=False)
    with closing(journal):
        snapshots.write(index, term, ledger.freeze())()
        journal.setCurrentTerm(term, None)
        journal.add(NO_OP_COMMAND, index, term)
        journal.sync()
    mark_initialised(home / "raft", unborn=home / UNBORN)
