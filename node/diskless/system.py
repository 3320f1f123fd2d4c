"""Builds a node without a disk from real parts. node/system.py builds those that it shares with a Raft node."""

from __future__ import annotations

import logging
import os
import secrets
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from oncekeeper.connection.discovery import OwnNode, http_token, variables_for_workers, variables_of_node
from oncekeeper.log.plugins import ring_of
from oncekeeper.log.postgresql.address import parse_url
from oncekeeper.log.postgresql.listener import LogListener
from oncekeeper.log.postgresql.plugin import PLUGIN
from oncekeeper.message.times import wall_ms
from oncekeeper.node.cluster.addresses import Address
from oncekeeper.node.cluster.config import NodeConfig
from oncekeeper.node.cluster.incarnation import Incarnations
from oncekeeper.node.cluster.roster import Roster
from oncekeeper.node.diskless.answerer import Answerer
from oncekeeper.node.diskless.backlog_reporter import BacklogReporter, ReportWriter
from oncekeeper.node.diskless.database_note import DatabaseNote
from oncekeeper.node.diskless.mode import DisklessMode
from oncekeeper.node.diskless.peers import ContainerPeers
from oncekeeper.node.effects.log_access import RemoteLog
from oncekeeper.node.effects.wake import NewsWake
from oncekeeper.node.history.shared import SharedHistory
from oncekeeper.node.history.shared_copy import SharedCopy
from oncekeeper.node.history.shipped_store import ShippedStore, ShippingThread
from oncekeeper.node.http.server import HttpServer
from oncekeeper.node.local_api import LocalNodeApi
from oncekeeper.node.node import Node
from oncekeeper.node.ports import Parts
from oncekeeper.node.system import parts_with, raise_descriptor_limit, run_until_stopped
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.stored.postgresql import TOPIC, PostgresRows
from oncekeeper.raft.stored.replica import StoredReplica

_log = logging.getLogger("oncekeeper.node")


class ServingNode(Node):
    """For a program that runs the node in its own process, and lets others connect to it."""

    server: HttpServer
    token: str


def container_parts(
    config: NodeConfig, listener: LogListener, history: SharedHistory, note: DatabaseNote, umask: int
) -> Parts:
    roster = Roster(config.node_id, config.peers, 0, lambda index, peers: None)

    def make_replica(ledger: Ledger, *callbacks: Any) -> StoredReplica:
        rows = PostgresRows(parse_url(config.log))
        on_applied, on_status, on_fatal, on_restored = callbacks
        replica = note.replica = StoredReplica(
            config.node_id,
            ledger,
            rows,
            lambda: (each.node for each in ledger.sessions.values()),
            on_applied,
            on_status,
            on_fatal,
            on_restored,
            roster.follow,
        )
        listener.watch(
            TOPIC, rows.last_number, replica.told, lambda text: replica.announced(_number_in(text))
        )
        return replica

    ring = ring_of(config.log_place)
    records = ShippedStore(config.data_dir / "history.db", config.history_queue_max, ring)
    peers = ContainerPeers(listener, parse_url(config.log).schema, config.node_id, ring)
    return parts_with(
        config,
        umask,
        roster=roster,
        log=RemoteLog(PLUGIN, config.log_place, listener, has_one_thread=True),
        wake=NewsWake(listener),
        incarnations=Incarnations(config.data_dir),
        restore_note=note,
        make_replica=make_replica,
        records=records,
        shipping=ShippingThread(records, history, SharedCopy(config.node_id, ring), config.history_days),
        ask_peer=peers.ask,
        close_peers=peers.close,
        connect_peer=None,
    )


def _number_in(text: str) -> int:
    return int(text) if text.isdecimal() and len(text) < 20 else 0


async def run_container(
    config: NodeConfig, secret: bytes, on_node: Callable[[Node, LocalNodeApi], None]
) -> int:
    """Runs one node until it is told to stop. Returns its exit code. ``on_node`` gets it before it starts."""
    umask = os.umask(0o077)  # as in run_node
    raise_descriptor_limit()
    os.environ.update(variables_for_workers(config.log, config.cluster_id))
    listener = PLUGIN.news(config.log_place)
    listener.is_calm = listener.expects_pooler = True
    history = SharedHistory(config.log, config.cluster_id, ring_of(config.log_place))
    note = DatabaseNote(wall_ms)
    parts = container_parts(config, listener, history, note, umask)
    node = ServingNode(parts, DisklessMode(note, config, parts.clock))
    api = LocalNodeApi(node, history)
    api.watch.rest_scans = 2
    node.token = http_token(secret)
    server = node.server = HttpServer(api, config.http, node.token)
    answerer = Answerer(api, server, listener, parse_url(config.log).schema)
    writer = ReportWriter(api, listener.ask, parse_url(config.log).schema)
    async with _serving_workers(api):
        return await run_until_stopped(
            node, api, BacklogReporter(node, note.replica, writer, answerer), lambda _: on_node(node, api)
        )


@asynccontextmanager
async def _serving_workers(api: LocalNodeApi) -> AsyncIterator[None]:
    """Serves the workers whose login the database refuses. Their token is valid only in this container."""
    token = secrets.token_hex(32)
    server = HttpServer(api, Address("127.0.0.1", 0), token)
    try:
        port = await server.start()
    except OSError as error:
        _log.warning("workers that the database refuses cannot use this container's connections: %s", error)
    else:
        os.environ.update(variables_of_node(api.identity.cluster_id, OwnNode(f"127.0.0.1:{port}", token)))
    try:
        yield
    finally:
        await server.stop()
