"""Every setting of a node, with its default, its bounds and the rules that several settings must keep together.

node/cluster/config.py parses them into the frozen ``NodeConfig``.
The checks raise ConfigError, which names the field and the rule.
"""

# ruff: noqa: RUF009 - setting() makes a field of a dataclass

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import MISSING, dataclass, field, fields
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

from oncekeeper.host.libraries import require
from oncekeeper.log.postgresql.urls import is_clear, without_password
from oncekeeper.node.cluster.addresses import NODE_ID, NODE_ID_RULE, Address, ConfigError, PeerAddress
from oncekeeper.text.lists import items_in

if TYPE_CHECKING:
    from oncekeeper.log.plugins import LogAddress

DAY_MS = 86_400_000
KEYS_KEEP_MS = 35 * DAY_MS
APP = re.compile(r"[A-Za-z_]\w*(\.[A-Za-z_]\w*)*:[A-Za-z_]\w*(\.[A-Za-z_]\w*)*")

DELAY_STEPS = ("before_defer", "after_defer", "after_fetch", "before_drop", "after_drop")
# Only the leader reaches these, when there are schedules (node/leader/schedule_firer.py).
SCHEDULE_STEPS = ("before_fire", "after_fire", "after_fire_append", "after_launch")
CRASH_STEPS = (
    "before_claim",
    "after_claim",
    "before_settle",
    "after_settle",
    "before_commit",
    "after_commit",
)


@dataclass(frozen=True, slots=True)
class Setting:
    doc: str
    low: int | None = None
    high: int | None = None
    # Whether all nodes of a cluster must have the same value.
    # Then a node's own value must be that in ``cluster.json``.
    shared: bool = False


NEEDED: Any = MISSING  # there is no default


def setting(default: Any, *about: Any, **more: Any) -> Any:
    """A field of ``NodeConfig``: its default, and the arguments of ``Setting``."""
    return field(default=default, metadata={"setting": Setting(*about, **more)})


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig:
    # fmt: off
    node_id: str = setting(NEEDED, "name of this node in the cluster")
    cluster_id: str = setting(NEEDED, "32 random hexadecimal digits that identify the cluster", shared=True)
    cluster_dir: Path = setting(NEEDED, "the cluster's data directory: cluster.json, secret, log/")
    data_dir: Path = setting(NEEDED, "the node's own directory: raft/, work/, history.db, node.log, node.lock")
    peers: Mapping[str, PeerAddress] = setting(NEEDED, "every node of the cluster, and its addresses")
    members_at: int = setting(0, "the Raft entry that these peers come from; nodes write it", 0, shared=True)
    raft: Address = setting(NEEDED, "where this node listens for Raft")
    http: Address = setting(NEEDED, "where this node listens for HTTP")
    wake: int = setting(NEEDED, "UDP port on loopback where this node is told of new tasks", 1, 65535)
    tls: bool = setting(False, "whether Raft uses mutual TLS; required except on loopback", shared=True)
    http_tls: bool = setting(False, "whether the HTTP API uses TLS; required except on loopback", shared=True)
    certs_dir: Path = setting(Path(), "directory with ca.pem and this node's NODE.pem and NODE.key")
    app: str = setting("", "MODULE:APP whose handlers run here; empty: this node only votes and serves")
    coordinate_only: bool = setting(False, "whether this node has no application, and remote workers run its tasks")
    app_dir: Path = setting(Path(), "directory that is put first on the import path for the application")
    deploy_keys: str = setting("", "public keys that may deploy code, with commas between them; empty: nobody may")
    log: str = setting("embedded", "the task log", shared=True)
    partitions: int = setting(12, "partitions of the log; on Kafka, of each queue's topic", 1, 4096, shared=True)
    kafka_replication: int = setting(0, "copies of each partition on Kafka; 0: as many as brokers, up to 3", 0, 32)
    kafka_acks: str = setting("all", "what a send to Kafka waits for: all, or 1 (faster; a broker may lose it)")
    kafka_properties: str = setting("", "file of librdkafka's own settings (KEY=VALUE lines), private to its owner")
    kafka_protocol: str = setting("auto", "how nodes share partitions on Kafka: consumer, classic, or auto")
    encryption_keys: str = setting("", "where the keys of tasks come from; empty: no encryption", shared=True)
    bloom_seed: int = setting(0, "random seed of the Bloom filter", 0, 2**32 - 1, shared=True)
    consumes: bool = setting(True, "whether this node takes tasks from the log")
    queues: str = setting("", "queues whose tasks this node takes, with commas between them; empty: all")
    session_timeout_ms: int = setting(4000, "time without a heartbeat until a node's partitions move", 200, 590_000)
    heartbeat_ms: int = setting(1000, "time between heartbeats of the session", 20, 200_000)
    fence_margin_ms: int = setting(1000, "how much sooner than the ledger a node acts on a timeout", 10, 600_000)
    worker_lease_ms: int = setting(15_000, "time without a renewal until a remote worker is absent", 1000, 590_000)
    grace_ms: int = setting(45_000, "how long tasks run on when their node or worker is absent", 0, DAY_MS)
    grace_ms_max: int = setting(3_600_000, "the longest such time, for tasks with on_doubt=hold", 0, 7 * DAY_MS)
    cpu_workers: int = setting(-1, "processes for CPU handlers; -1: this node's share of the cores", -1, 1024)
    isolated_workers: int = setting(8, "maximum of processes for handlers with isolate=True", 1, 512)
    io_workers: int = setting(1, "processes for I/O handlers", 0, 1024)
    io_threads: int = setting(128, "maximum of threads in each process for I/O handlers", 1, 4096)
    async_tasks_max: int = setting(1024, "coroutines that run at once in each process for I/O handlers", 1, 4096)
    worker: str = setting("", "program that runs the tasks in place of Python's workers")
    worker_start_ms_max: int = setting(600_000, "how long the import and worker_start may take in a worker", 100)
    memory_bytes_max: int = setting(1 << 30, "memory of one worker process; 0: unlimited", 0)
    testimony_wait_ms: int = setting(1500, "how long to wait for a lost node's testimony", 0, 600_000)
    check_wait_ms: int = setting(
        300_000, "how long a check that cannot tell is asked again, before a person is asked", 0, 3_600_000
    )
    stall_ms: int = setting(120_000, "how long due tasks may stand still until a person is told", 1000, 86_400_000)
    schedule_late_ms: int = setting(30_000, "a firing that is later than this is missed", 0, 86_400_000)
    drain_ms_max: int = setting(3_600_000, "how long a stopping node lets running tasks finish", 0, 3_600_000)
    log_keep_ms: int = setting(DAY_MS, "how long committed tasks stay in the log", 0)
    keys_keep_ms: int = setting(
        KEYS_KEEP_MS, "how long keys are remembered; the longest of all nodes counts", 7 * DAY_MS, 3650 * DAY_MS
    )
    history_keep_ms: int = setting(7 * DAY_MS, "how long the node's file keeps the history of a task", 0)
    history: str = setting("", "postgresql://… that also keeps the history; a password in it is never shown")
    history_days: int = setting(365, "how many days PostgreSQL keeps the history; 0: for ever", 0, 36_500)
    history_queue_max: int = setting(100_000, "history records that may wait for the disk; then intake pauses", 100)
    log_executed: bool = setting(False, "whether executed tasks have lines in the node's log, as failed ones do")
    crash_at: str = setting("", "for tests: kill this node at STEP, or with STEP:N the Nth time there")
    ledger_version_max: int = setting(0, "keeps the ledger at this version, for a way back to an older release", 0)
    journal_entries_max: int = setting(100_000, "Raft log entries between snapshots; more for large ledgers", 100)
    record_history: str = setting("", "for tests: a file that records the ledger's requests and answers")
    claims_unseen: bool = setting(False, "for tests: claim even tasks that the local ledger shows as taken")
    # fmt: on

    @property
    def log_place(self) -> LogAddress:
        from oncekeeper.log.plugins import LogAddress

        return LogAddress(
            url=self.log,
            directory=self.cluster_dir,
            cluster_id=self.cluster_id,
            partitions=self.partitions,
            replication=self.kafka_replication,
            acks=self.kafka_acks,
            settings_file=str(self.cluster_dir / self.kafka_properties) if self.kafka_properties else "",
            protocol=self.kafka_protocol,
            encryption_keys=self.encryption_keys,
            index_dir=self.data_dir,
            queues=self.served_queues,
        )

    @property
    def takes_tasks(self) -> bool:
        """Whether this node owns partitions. A node with nobody to run their tasks must not."""
        return self.consumes and (bool(self.app) or self.coordinate_only)

    @property
    def served_queues(self) -> frozenset[str]:
        """The queues whose tasks this node takes; empty: all."""
        return frozenset(items_in(self.queues))


SETTINGS: Mapping[str, Setting] = {each.name: each.metadata["setting"] for each in fields(NodeConfig)}


def check_identity(node_id: str, cluster_id: str, peers: Mapping[str, PeerAddress]) -> None:
    if not NODE_ID.fullmatch(node_id):
        raise ConfigError(f"node_id={node_id!r} {NODE_ID_RULE}", "node_id")
    if not re.fullmatch(r"[0-9a-f]{32}", cluster_id):
        raise ConfigError(f"cluster_id={cluster_id!r} must be 32 hexadecimal digits", "cluster_id")
    if node_id not in peers:
        raise ConfigError(f"node_id={node_id!r} must be one of peers ({', '.join(sorted(peers))})", "node_id")


def check_together(config: NodeConfig) -> None:
    """Checks the rules between settings; the bounds of each one were checked when it was parsed."""
    check_app(config.app)
    if config.coordinate_only and (config.app or config.queues):
        other = f"app={config.app}" if config.app else f"queues={config.queues}"
        raise ConfigError(
            f"coordinate_only=true contradicts {other}: such a node runs no handlers, and serves all queues",
            "coordinate_only",
        )
    if config.fence_margin_ms >= config.session_timeout_ms:
        raise ConfigError(
            f"fence_margin_ms={config.fence_margin_ms} must be below "
            f"session_timeout_ms={config.session_timeout_ms}: work must stop before its session can lapse",
            "fence_margin_ms",
        )
    if config.grace_ms > config.grace_ms_max:
        raise ConfigError(
            f"grace_ms={config.grace_ms} must be at most grace_ms_max={config.grace_ms_max}", "grace_ms"
        )
    room_ms = config.session_timeout_ms - config.fence_margin_ms
    if config.heartbeat_ms * 2 > room_ms:
        raise ConfigError(
            f"heartbeat_ms={config.heartbeat_ms} must be at most half of session_timeout_ms - "
            f"fence_margin_ms = {room_ms}: else one late heartbeat stops the node's work",
            "heartbeat_ms",
        )
    if config.consumes and config.app and config.cpu_workers + config.io_workers == 0:
        raise ConfigError(
            "cpu_workers=0 and io_workers=0 leave nothing to run tasks: set one of them, or consumes=false",
            "cpu_workers",
        )
    if config.keys_keep_ms < min(KEYS_KEEP_MS, 2 * config.log_keep_ms):
        raise ConfigError(
            f"keys_keep_ms={config.keys_keep_ms} must be at least twice log_keep_ms={config.log_keep_ms}, or 35 "
            "days: the ledger must know whether the tasks in the log have run",
            "keys_keep_ms",
        )
    _check_exposure(config)
    if config.raft == config.http:
        raise ConfigError(f"raft={config.raft} and http={config.http} must be two ports", "raft")
    # The embedded log is always installed. Skipping its check saves the import of a log in most commands.
    if config.log != "embedded":
        check_log(config.log_place)
    check_keys(config)
    check_history(config.history)
    if config.deploy_keys:
        from oncekeeper.node.cluster.bundles import read_public_keys

        read_public_keys(config.deploy_keys)
    check_crash_at(config.crash_at)


def _check_exposure(config: NodeConfig) -> None:
    """Refuses addresses beyond loopback without TLS, so that a forgotten setting does not expose the cluster."""
    node = config.node_id
    raft = {"raft": config.raft} | {f"peers.{name}.raft": peer.raft for name, peer in config.peers.items()}
    http = {"http": config.http} | {f"peers.{name}.http": peer.http for name, peer in config.peers.items()}
    for switch, on, addresses in (("tls", config.tls, raft), ("http_tls", config.http_tls, http)):
        for name, address in addresses.items():
            if not on and not address.is_loopback:
                raise ConfigError(
                    f"{name}={address} is beyond loopback, where {switch}=true must be set: what passes there "
                    f"can be read and changed by others (certificates for {node}: oncekeeper certs init)",
                    name,
                )


def check_crash_at(text: str) -> None:
    step, _, times = text.partition(":")
    steps = CRASH_STEPS + DELAY_STEPS + SCHEDULE_STEPS
    if text and (step not in steps or (times and not (times.isascii() and times.isdigit()))):
        raise ConfigError(
            f"crash_at={text!r} must be STEP or STEP:N, with a step of {', '.join(steps)}", "crash_at"
        )


def check_app(app: str) -> None:
    if app and not APP.fullmatch(app):
        raise ConfigError(f"app={app!r} must be MODULE:APP, as in shop.tasks:app", "app")


def check_keys(config: NodeConfig) -> None:
    if config.encryption_keys:
        from oncekeeper.errors import LogUnusable
        from oncekeeper.log.plugins import source_of

        try:
            source_of(config.log_place)
        except LogUnusable as error:
            raise ConfigError(str(error), "encryption_keys") from None


def check_history(url: str) -> None:
    """Messages never have a part of the URL, because it may be the password."""
    if url and not is_clear(url):
        raise ConfigError(
            "history must be postgresql://USER:PASSWORD@HOST:PORT/DATABASE, or empty. In a name or password, write"
            " special characters as %40 for @, %2F for /, %25 for %",
            "history",
        )
    if url and find_spec("psycopg") is None:
        raise ConfigError("history in PostgreSQL needs Oncekeeper with its extra 'postgres'", "history")
    if url:
        require("psycopg", by="history in PostgreSQL")


def refuse_shown_password(flags: Mapping[str, object]) -> None:
    """Raises ConfigError if a flag has a password: every user of the machine can see the flags of a process."""
    url = str(flags.get("history") or "")
    if without_password(url) != url:
        raise ConfigError(
            "history: every user of this machine can read a password on the command line. Write it to ~/.pgpass, or"
            " the whole URL into the environment variable ONCEKEEPER_HISTORY",
            "history",
        )


def check_log(log_address: LogAddress) -> None:
    """The scheme of the URL must name an installed plugin, and the plugin must accept the other settings."""
    from oncekeeper.errors import LogUnusable
    from oncekeeper.log.plugins import plugin_of, refuse_plain

    try:
        plugin = plugin_of(log_address.url)
        plugin.check(log_address)
        refuse_plain(plugin, log_address)
    except (LogUnusable, ValueError) as error:
        field = str(error).partition("=")[0]
        raise ConfigError(str(error), field if field in SETTINGS else "log") from None
