"""Prepares the files from which a cluster recovers. The nodes do the rest (node/recovery/recovery.py).

The cluster goes on with the nodes of one machine. The others are removed from its list of members, so they cannot
take part in an election if they come back, and the log tells them that they were replaced.
"""

from __future__ import annotations

import dataclasses
import os
import shutil
import time
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from oncekeeper.errors import LogUnusable
from oncekeeper.log.plugins import LogAddress, nodes_at, open_place, plugin_of
from oncekeeper.log.port import LogMissing, UnknownAppend, Unsent
from oncekeeper.message.times import wall_ms
from oncekeeper.node.cluster.addresses import Address, check_hosts
from oncekeeper.node.cluster.config import NodeConfig, load_config
from oncekeeper.node.cluster.directory import UNBORN, UNBORN_TEXT, ClusterDirectory, keep_members
from oncekeeper.node.cluster.files import CertFiles, ClusterError, write_atomically
from oncekeeper.node.cluster.free_ports import is_answered
from oncekeeper.node.cluster.restored import RestoreNote
from oncekeeper.node.cluster.roster import members_of
from oncekeeper.raft.consensus.reduced import keep_only, last_entry
from oncekeeper.raft.storage.copying import copy_store
from oncekeeper.raft.storage.recovery import JournalError
from oncekeeper.raft.storage.snapshot_store import SnapshotError
from oncekeeper.raft.storage.store import StoreLost

ANSWER_S: Final = 4.0
"""How long nodes have to say that they work. Each node looks at the log once a second."""
ANSWERS_SINCE: Final = 6
"""From this version of the ledger on, all nodes run a release that answers the question of ``_working_nodes``."""
VOTES_ALONE: Final = "votes-alone"
"""A file in a container's volume: the other nodes have lost their volumes, and this one shall lead without them."""


def refuse_if_running(cluster: ClusterDirectory, others: Iterable[str]) -> None:
    """Raises ClusterError if one of these nodes still runs."""
    for node in others:
        address = cluster.peers[node].http
        if is_answered(address):
            raise ClusterError(
                f"{node} still runs at {address}. If only this machine was lost, do not restore it, but run "
                "`oncekeeper node replace` on another one. If the cluster shall go on from here alone, first "
                "run `oncekeeper cluster down` on every other machine"
            )


def refuse_if_used(cluster: ClusterDirectory) -> None:
    """Raises ClusterError if nodes take tasks from the log, or if it cannot tell. A recovery would end them."""
    # Open the log without encryption keys: a backup does not have them, and we read no tasks.
    config = load_config(cluster.config_path(cluster.here[0]))
    target = replace(config.log_place, encryption_keys="", index_dir=None)
    try:
        nodes = _working_nodes(target)
    except LogMissing:
        return  # the log was lost, too, and has not been created again
    except (LogUnusable, Unsent, UnknownAppend) as error:
        first = "First bring it back, or an empty database or broker in its place"
        if plugin_of(target.url).is_of_one_machine:
            first = "To go back to a backup, first run `oncekeeper cluster down`"
        raise ClusterError(
            f"nothing was changed, because the task log cannot tell whether nodes still work with it. {first}. "
            f"The log says: {error}"
        ) from error
    if nodes:
        raise ClusterError(
            f"nodes of this cluster still run, and take tasks from {target.url}: at {', '.join(nodes)}. A cluster "
            "with a majority needs no recovery. To go back to a backup, first run `oncekeeper cluster down` on "
            "every machine"
        )


def _working_nodes(target: LogAddress) -> list[str]:
    """Returns addresses of nodes that still work with the log. Writes a question into the log, which such nodes
    answer. The server's list of connections is less exact: it has machines that have vanished, and lacks those
    behind a pooler."""
    with suppress(LogMissing), closing(open_place(target)) as log:
        if (record := log.generation()) is not None:
            asked = log.put_generation(replace(record, asked=record.asked + 1)).asked
            until = time.monotonic() + ANSWER_S
            while time.monotonic() < until:
                time.sleep(0.2)
                number, address = (log.generation() or record).answered
                if number >= asked:
                    return [address]
            if record.ledger_version >= ANSWERS_SINCE:
                return []
    return nodes_at(target)


def check_host(cluster: ClusterDirectory, host: str) -> None:
    """Raises an error if this machine's node cannot move to ``host``."""
    if not host:
        return
    check_hosts([host])
    if len(cluster.staying) != 1:
        raise ClusterError(
            f"host={host}: needs one node on a machine, and here are {', '.join(cluster.staying)}"
        )
    key = CertFiles(cluster.certs_dir).authority_key
    if (cluster.tls or cluster.http_tls) and not key.exists():
        raise ClusterError(f"host={host}: needs a new certificate, so {key} must be there, and it is not")


def go_on_alone(cluster: ClusterDirectory, store: Path, host: str) -> Callable[[], None]:
    """Leaves only this machine's nodes in the store's list of members. Returns a function that writes the list into
    ``cluster.json``: call it when the nodes have the store."""
    here = {node: dataclasses.replace(cluster.peers[node], observes=False) for node in cluster.staying}
    for node, peer in here.items() if host else ():
        raft = Address(host, peer.raft.port)
        http = Address(host, peer.http.port)
        here[node] = dataclasses.replace(peer, raft=raft, http=http)
        if cluster.tls or cluster.http_tls:
            # Not at the top: each node imports this module, and the library would cost it some megabytes.
            from oncekeeper.node.cluster.certs import DAYS_UNWATCHED, issue

            files = CertFiles(cluster.certs_dir)
            issue(files, cluster.cluster_id, node, (host,), days=DAYS_UNWATCHED, replace=True)
    index = keep_only(store, cluster.cluster_id, members_of(here), members_of(cluster.peers))
    return lambda: keep_members(cluster.dir, index, here)


def from_survivors(cluster: ClusterDirectory, ran_until_ms: int, host: str) -> str:
    """Gives all nodes of this machine the newest ledger among them. They must not run. Returns the node whose
    ledger that is; "" if none has one. May be repeated after a crash."""
    reached = {node: _last_entry(cluster, node) for node in cluster.staying}
    best = max(reached, key=reached.__getitem__)
    has_others = len(cluster.staying) < len(cluster.peers)
    if reached[best] == (0, 0) and (has_others or host):
        raise ClusterError(
            f"{cluster.dir}: no node here has a ledger. Run this command on a machine whose disk is whole, or "
            "add --from BACKUP"
        )
    RestoreNote(cluster.dir).write(ran_until_ms or wall_ms(), is_exact=bool(ran_until_ms))
    if reached[best] == (0, 0):
        for home in map(cluster.node_dir, cluster.staying):
            put_store(None, home)
        return ""
    store = cluster.dir / "raft.recovering"
    copy_store(cluster.node_dir(best) / "raft", store, cluster.cluster_id)
    write_list = go_on_alone(cluster, store, host) if has_others or host else lambda: None
    for node in cluster.staying:
        put_store(store, cluster.node_dir(node))
    write_list()
    shutil.rmtree(store)
    return best


def vote_alone_if_told(config: NodeConfig) -> None:
    """Makes this node the only voter if the file VOTES_ALONE exists. The node calls this before it opens its
    store. In a container no command can change the store, because commands run only while the node does."""
    if (told := config.data_dir / VOTES_ALONE).exists():
        members = members_of(config.peers)
        keep_only(config.data_dir / "raft", config.cluster_id, members, members, config.node_id)
        told.unlink()
        os.sync()


def _last_entry(cluster: ClusterDirectory, node: str) -> tuple[int, int]:
    try:
        return last_entry(cluster.node_dir(node) / "raft", cluster.cluster_id)
    except JournalError, SnapshotError, StoreLost:
        return 0, 0


def put_store(store: Path | None, home: Path) -> None:
    """Gives a node a copy of this store, or an empty one. The node's old store is renamed and kept."""
    fresh = home / "raft.new"
    shutil.rmtree(fresh, ignore_errors=True)
    if store is None:
        fresh.mkdir()
        write_atomically(home / UNBORN, UNBORN_TEXT)
    else:
        shutil.copytree(store, fresh)
    os.sync()
    with suppress(FileNotFoundError):
        (home / "raft").rename(home / f"raft.before-{wall_ms()}")
    fresh.rename(home / "raft")
    os.sync()
