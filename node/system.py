"""Builds a node from real parts: clocks, disks, sockets and processes. Their protocols are in node/ports.py."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import resource
import secrets
import signal
import time
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from oncekeeper.connection.discovery import OwnNode, http_token, variables_of_node
from oncekeeper.dedup.ids import Ids
from oncekeeper.host.background import keep_running
from oncekeeper.host.systems import BOOT_CLOCK
from oncekeeper.log.plugins import open_place, plugin_of, ring_of, source_of
from oncekeeper.log.port import LogMissing
from oncekeeper.node.api import NodeApi
from oncekeeper.node.chaos_hooks import recorder
from oncekeeper.node.cluster.bundles import DEPLOYED, BundleStore, read_public_keys
from oncekeeper.node.cluster.config import ConfigError, NodeConfig
from oncekeeper.node.cluster.directory import UNBORN, read_secret
from oncekeeper.node.cluster.files import write_atomically
from oncekeeper.node.cluster.incarnation import Incarnations
from oncekeeper.node.cluster.recovery_files import vote_alone_if_told
from oncekeeper.node.cluster.restored import (
    copied_node_text,
    has_all_nodes,
    is_in_container,
    is_whole_copy,
    note_of,
)
from oncekeeper.node.cluster.roster import Roster, in_file, members_of
from oncekeeper.node.cluster.tls import NodeTls, load_tls
from oncekeeper.node.effects.log_access import GroupLog, LogThread, RemoteLog
from oncekeeper.node.effects.wake import GroupWake, LoopbackWake, NewsWake
from oncekeeper.node.history.model import Finished
from oncekeeper.node.history.store import HistoryLimits, HistoryStore
from oncekeeper.node.http.server import HttpServer
from oncekeeper.node.local_api import LocalNodeApi
from oncekeeper.node.mode import RaftMode
from oncekeeper.node.node import Node
from oncekeeper.node.peers import PeerClient
from oncekeeper.node.pools.events import PoolEvent, PoolSettings
from oncekeeper.node.pools.evidence import (
    Evidence,
    end_former_workers,
    forget,
    incarnations,
    name_incarnation,
    read_testimony,
)
from oncekeeper.node.pools.last_proposal import ProposalNote
from oncekeeper.node.pools.pools import WorkerPools
from oncekeeper.node.ports import HttpPart, LogNews, LogPart, Parts, ShippingPart, WakePart
from oncekeeper.node.recovery.copied import forget_copied
from oncekeeper.node.remote.relay_messages import RELAY_PATH
from oncekeeper.node.session.generation import LogIsNew
from oncekeeper.node.telemetry.logs import set_up_logging
from oncekeeper.node.telemetry.node_counts import NodeCounts
from oncekeeper.node.writer.starter import WriterStarter
from oncekeeper.raft.consensus.base import Limits
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.replica import Replica, ReplicaConfig, ReplicaStatus
from oncekeeper.raft.storage.files import TimedFiles
from oncekeeper.raft.storage.store import FOUND_EMPTY
from oncekeeper.worker.messages import APART, COMPUTING, COMPUTING_AHEAD, Report
from oncekeeper.worker.room import ROOM_MIN

if TYPE_CHECKING:
    from oncekeeper.node.history.postgres import HistoryDatabase

_log = logging.getLogger("oncekeeper.node")

DESCRIPTORS = 16_384


class SystemClock:
    def lease_ms(self) -> int:
        return time.clock_gettime_ns(BOOT_CLOCK) // 1_000_000

    def monotonic_ms(self) -> float:
        return time.monotonic() * 1000

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000


def queued_ms() -> float:
    """Returns how long the main thread has been ready to run without a processor; 0 if the system does not say."""
    try:
        return int(Path("/proc/self/schedstat").read_bytes().split()[1]) / 1e6
    except OSError, IndexError:
        return 0.0


def log_parts(config: NodeConfig, wake_ports: Collection[int]) -> tuple[LogPart, WakePart]:
    plugin = plugin_of(config.log)
    log_address = config.log_place
    if plugin.is_of_one_machine:
        return LogThread(lambda: plugin.open(log_address, create=True)), LoopbackWake(config.wake, wake_ports)
    if (news_of := getattr(plugin, "news", None)) is not None:
        news: LogNews = news_of(log_address)
        return RemoteLog(plugin, log_address, news), NewsWake(news)
    log = GroupLog(plugin, log_address)
    return log, GroupWake(log.group)


def refuse_missing_log(config: NodeConfig) -> None:
    """Raises ConfigError if the log of this machine is gone. The guard (node/session/generation.py) would refuse a
    new one, too. But programs could submit to that, and would lose these tasks when the old files come back."""
    if plugin_of(config.log).is_of_one_machine:
        try:
            open_place(config.log_place, create=False).close()
        except LogMissing as error:
            raise ConfigError(f"{config.cluster_dir}: {LogIsNew()}") from error


class WorkJournals:
    """EvidencePart over the directories with the work journals of this node's incarnations."""

    def __init__(self, config: NodeConfig) -> None:
        self._directory = config.data_dir / "work"
        self._note: ProposalNote | None = None

    def incarnations(self) -> dict[int, frozenset[int]]:
        return incarnations(self._directory)

    def name(self, incarnation: int, number: int) -> None:
        own = self._directory / str(incarnation)
        if self._note is None and own.is_dir():
            self._note = ProposalNote(own)
        name_incarnation(self._directory, incarnation, number)

    def note_proposal(self, proposer: int, sequence: int) -> None:
        if self._note is not None:
            self._note.put(proposer, sequence)

    async def read(self, incarnation: int) -> Evidence:
        # Read in a thread, because this waits until the workers of that incarnation are gone.
        return await asyncio.to_thread(read_testimony, self._directory, incarnation)

    def forget(self, incarnation: int) -> None:
        forget(self._directory, incarnation)


def journal_limits(entries_max: int) -> Limits:
    """Keeps a tenth of the entries below each snapshot, so that a follower
    that is slightly behind needs no snapshot."""
    return Limits(compact_entries=entries_max, kept_entries=entries_max // 10)


def replica_config(config: NodeConfig, secret: bytes, tls: NodeTls | None = None) -> ReplicaConfig:
    # Look at the setting, and not only at the certificates: a node with tls=true must not start without them.
    if config.tls and tls is None:
        raise ConfigError("tls=true, and no certificates were loaded", "tls")
    return ReplicaConfig(
        node_id=config.node_id,
        cluster_id=config.cluster_id,
        secret=secret,
        listen=(config.raft.host, config.raft.port),
        members=members_of(config.peers),
        data_dir=config.data_dir / "raft",
        limits=journal_limits(config.journal_entries_max),
        unborn=config.data_dir / UNBORN,
        server_ssl=tls.link_server if tls and config.tls else None,
        client_ssl=tls.link_client if tls and config.tls else None,
    )


def pool_settings(config: NodeConfig, umask: int = -1) -> PoolSettings:
    def at_most(name: str, most: int) -> int:
        if (wanted := getattr(config, name)) > most:
            _log.warning("%s=%d is more than a node can have: it takes %d", name, wanted, most)
        return int(min(wanted, most))

    return PoolSettings(
        umask=umask,
        cpu_workers=max(0, at_most("cpu_workers", 512)),
        isolated_workers=config.isolated_workers,
        io_workers=max(1, at_most("io_workers", 64)),
        io_threads=at_most("io_threads", 512),
        async_tasks_max=config.async_tasks_max,
        memory_bytes_max=config.memory_bytes_max,
        worker_start_ms_max=config.worker_start_ms_max,
        program=config.worker,
        node=config.node_id,
    )


def real_parts(config: NodeConfig, secret: bytes, tls: NodeTls | None, umask: int = -1) -> Parts:
    """``umask``: the workers' umask, for files that handlers make."""
    end_former_workers(config.data_dir / "work")
    incarnations = Incarnations(config.data_dir)
    evidence = WorkJournals(config)
    restore_note = note_of(config)
    if incarnations.last and not restore_note.at_ms():
        refuse_missing_log(config)
    if incarnations.is_copy and not restore_note.at_ms():
        if len(config.peers) == 1 or is_whole_copy(config.cluster_dir, config.peers):
            restore_note.write(SystemClock().wall_ms())
        elif incarnations.was_overtaken or has_all_nodes(config.cluster_dir, config.peers):
            forget_copied(config.data_dir, evidence)
        else:
            raise ConfigError(copied_node_text(config.node_id, config.data_dir))
    if not incarnations.last and not (config.data_dir / UNBORN).exists():
        write_atomically(config.data_dir / UNBORN, FOUND_EMPTY)
    vote_alone_if_told(config)
    keep = (lambda index, peers: None) if is_in_container(config) else in_file(config.cluster_dir)
    roster = Roster(config.node_id, config.peers, config.members_at, keep)
    roster.is_kept = lambda: os.access(config.cluster_dir / "cluster.json", os.W_OK)
    peers = PeerClient(roster.http, http_token(secret), tls.http_peers if tls and config.http_tls else None)

    counts = NodeCounts()
    counts.certificate_ends_s = tls.expires_s if tls else 0
    counts.disks = {"node": str(config.data_dir)}
    if plugin_of(config.log).is_of_one_machine:
        counts.disks["log"] = str(config.cluster_dir)

    def make_replica(
        ledger: Ledger,
        on_applied: Callable[[int, bytes, Any], None],
        on_status: Callable[[ReplicaStatus], None],
        on_fatal: Callable[[BaseException], None],
        on_restored: Callable[[int], None],
    ) -> Replica:
        return Replica(
            replica_config(config, secret, tls),
            ledger,
            on_applied=on_applied,
            on_status=on_status,
            on_fatal=on_fatal,
            on_restored=on_restored,
            on_members=roster.follow,
            files=TimedFiles(str(config.data_dir / "raft" / "journal"), counts.syncs.add),
        )

    log, wake = log_parts(config, roster.wake_ports)
    history = config.data_dir / "history.db"
    records = HistoryStore(
        history,
        HistoryLimits(keep_ms=config.history_keep_ms, rows_max=config.history_queue_max),
        ring=ring_of(config.log_place),
    )
    return parts_with(
        config,
        umask,
        progress_file=config.data_dir / "log-progress",
        roster=roster,
        log=log,
        wake=wake,
        incarnations=incarnations,
        restore_note=restore_note,
        make_replica=make_replica,
        bundles=bundle_store(config),
        ask_peer=peers.ask,
        close_peers=peers.close,
        connect_peer=partial(peers.connect, RELAY_PATH),
        counts=counts,
        records=records,
        shipping=history_shipping(config, history, records) if config.history else None,
        finished=partial(finished_tasks, config) if config.history else None,
    )


def parts_with(config: NodeConfig, umask: int, **others: Any) -> Parts:
    """Builds the parts that do not depend on where the ledger is: clock and workers."""
    settings = pool_settings(config, umask)

    def make_pools(
        incarnation: int,
        on_reports: Callable[[list[Report]], None],
        on_event: Callable[[PoolEvent], None],
    ) -> WorkerPools:
        work_dir = config.data_dir / "work"
        app_dir = str(config.app_dir)
        return WorkerPools(config.app, app_dir, settings, work_dir, incarnation, on_reports, on_event)

    ring = ring_of(config.log_place)
    return Parts(
        config=config,
        clock=SystemClock(),
        queued_ms=queued_ms,
        evidence=WorkJournals(config),
        slots={
            "cpu": settings.cpu_workers or settings.io_workers * min(ROOM_MIN, settings.io_threads),
            "io": settings.io_workers
            * min(ROOM_MIN, settings.io_threads),  # at the start; RoomChanged updates it
            "async": settings.io_workers * settings.async_tasks_max,
            "isolated": settings.isolated_workers,
            APART: settings.isolated_workers,
            **({COMPUTING: settings.cpu_workers + COMPUTING_AHEAD} if settings.cpu_workers else {}),
        },
        without_spare=frozenset({"io"} if settings.threads < ROOM_MIN else ()),
        proposer_name=secrets.randbits(64),
        make_pools=make_pools,
        recorder=recorder(config.record_history, config.node_id),
        ring=ring,
        **others,
    )


def bundle_store(config: NodeConfig) -> BundleStore | None:
    folder = config.data_dir / DEPLOYED
    if not config.deploy_keys and not folder.exists():
        return None
    return BundleStore(folder, read_public_keys(config.deploy_keys), config.cluster_id)


def history_shipping(config: NodeConfig, path: Path, records: HistoryStore) -> ShippingPart:
    from oncekeeper.node.history.shipper import ShipperConfig
    from oncekeeper.node.history.shipper_keeper import ShipperKeeper

    url = config.history
    node = config.node_id
    keys = source_of(config.log_place)
    return ShipperKeeper(
        ShipperConfig(url, config.cluster_id, node, str(path), config.history_days, keys), records
    )


def history_database(config: NodeConfig) -> HistoryDatabase | None:
    if not config.history:
        return None
    from oncekeeper.node.history.postgres import HistoryDatabase

    return HistoryDatabase(config.history, config.cluster_id, ring_of(config.log_place))


async def finished_tasks(config: NodeConfig, ids: Ids) -> list[Finished]:
    database = history_database(config)
    if database is None:
        return []
    with contextlib.closing(database):
        return await database.ask(database.finished, ids)


def http_server(node: NodeApi, config: NodeConfig, secret: bytes, tls: NodeTls | None) -> HttpServer:
    http_tls = tls if config.http_tls else None
    names = {config.peers[config.node_id].http.host} | (http_tls.hosts if http_tls else set())
    return HttpServer(node, config.http, http_token(secret), frozenset(names), http_tls)


def raise_descriptor_limit() -> None:
    """Lets this process open more files, if it may.

    There must be enough for all connections that raft/transport/listener.py accepts from strangers,
    and for the node itself.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = DESCRIPTORS if hard == resource.RLIM_INFINITY else min(DESCRIPTORS, hard)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        except ValueError:  # macOS may allow no more than OPEN_MAX, also without a hard limit
            resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(wanted, 10_240)), hard))


async def run_node(config: NodeConfig) -> int:
    """Runs one node until it is told to stop. Returns its exit code."""
    # Only the owner may read the node's files, because they hold results, errors and bodies of tasks. The workers
    # get the old umask, so the files of handlers are not affected.
    umask = os.umask(0o077)
    raise_descriptor_limit()
    set_up_logging(config.node_id)
    os.environ["ONCEKEEPER_CLUSTER"] = str(config.cluster_dir)  # for handlers that submit
    os.environ.update(variables_of_node(config.cluster_id, OwnNode(), config.data_dir))
    _log.info("node %s, pid %d, of cluster %s", config.node_id, os.getpid(), config.cluster_id)
    secret = read_secret(config.cluster_dir)
    tls = load_tls(config)
    node = Node(real_parts(config, secret, tls, umask), RaftMode())
    api = LocalNodeApi(node, history_database(config))
    http = http_server(api, config, secret, tls)
    writing = keep_running(
        "starting the shared writer", WriterStarter(config.cluster_dir, config.cluster_id).run
    )
    code = await run_until_stopped(node, api, http)
    writing.cancel()
    await asyncio.wait((writing,))
    return code


async def run_until_stopped(
    node: Node, api: LocalNodeApi, http: HttpPart, on_node: Callable[[Node], None] = lambda node: None
) -> int:
    """``on_node`` is called when the signals have their handlers."""
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(node.callback_failed)
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, node.stop)
    clock = node.clock
    watching = keep_running("the watch of stuck tasks", lambda: api.watch.run(clock.lease_ms, clock.wall_ms))
    owners = keep_running(
        "the watch of partitions", lambda: api.owners.run(node.config.stall_ms, clock.lease_ms)
    )
    on_node(node)
    code = 1
    with contextlib.suppress(asyncio.CancelledError):
        code = await node.run(http)
    watching.cancel()
    owners.cancel()
    for number in (signal.SIGTERM, signal.SIGINT):
        # All tasks are settled. Ignore a second signal: otherwise it would kill the process,
        # and lose the exit code.
        loop.remove_signal_handler(number)
        signal.signal(number, signal.SIG_IGN)
    return code
