"""A cluster under test: real nodes behind proxies. Scenarios kill and pause them, and threads record the run."""

from __future__ import annotations

import json
import signal
import sqlite3
import threading
from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import oncekeeper
from oncekeeper.chaos.harness.network_faults import NetworkFaults
from oncekeeper.chaos.harness.node_processes import NodeProcesses
from oncekeeper.chaos.harness.toxiproxy import Toxiproxy
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.recording import events as h
from oncekeeper.chaos.strike_and_heal import Fault, Faults, now_ns
from oncekeeper.chaos.workload.sink import Sink
from oncekeeper.chaos.workload.traps import HOME
from oncekeeper.chaos.workload.wrapped import APP, APP_DIR
from oncekeeper.host.systems import rss_bytes
from oncekeeper.log.embedded.file import log_path
from oncekeeper.node.cluster.config import NodeConfig, load_config
from oncekeeper.node.cluster.directory import ClusterDirectory, create

# Short times, so that the sessions of dead nodes lapse soon.
TIMEOUTS: dict[str, object] = {
    "session_timeout_ms": 2000,
    "heartbeat_ms": 400,
    "fence_margin_ms": 500,
    "testimony_wait_ms": 1000,
    "grace_ms": 500,
    "grace_ms_max": 500,
}
SETTINGS = TIMEOUTS | {"cpu_workers": 1, "io_workers": 1, "io_threads": 4}
OWN_APP = "oncekeeper.chaos.workload.app:app"
ROOT = Path(oncekeeper.__file__).resolve().parents[1]
POLL_S = 0.1
WAIT_S = 60.0


def read_positions(cluster: ClusterDirectory) -> list[tuple[int, int]]:
    """Reads (partition, committed position) from an embedded log. Empty if the log cannot be read at the moment."""
    path = log_path(cluster.dir)
    if not path.exists():
        return []
    try:
        with closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True, timeout=5)) as database:
            return database.execute("SELECT partition, committed FROM partitions").fetchall()
    except sqlite3.OperationalError:
        return []  # the table does not exist yet, or SQLite is recovering the file


@dataclass(frozen=True)
class Target:
    """The application that the nodes run: our own, or a user's, whose handlers are then wrapped."""

    app: str = OWN_APP
    app_dir: Path = ROOT
    environment: Mapping[str, str] = field(default_factory=dict)


def settings_with(changes: Mapping[str, object]) -> dict[str, object]:
    """A setting that is None has its default."""
    return {name: value for name, value in {**SETTINGS, **changes}.items() if value is not None}


class Nodes(NodeProcesses):
    wait_s = WAIT_S
    _poll_s = POLL_S

    def __init__(
        self, folder: Path, server: Toxiproxy, target: Target, settings: Mapping[str, object] | None = None
    ) -> None:
        app, environment = self._prepare(folder, target)
        cluster = create(
            folder / "data",
            nodes=3,
            app=app,
            app_dir=target.app_dir,
            settings=settings_with(settings or {}),
            http_tls=False,  # without TLS, because we ask many times a second; the Raft links do use TLS
        )
        super().__init__(cluster, environment)
        self.links = NetworkFaults(self.cluster, server)

    def _prepare(self, folder: Path, target: Target) -> tuple[str, dict[str, str]]:
        """Makes what records the run. Returns the application of the nodes, and their environment."""
        self.folder = folder
        self.home = folder / "home"
        for each in ("traps", "caught", "released"):
            (self.home / each).mkdir(parents=True)
        self.is_own = target.app == OWN_APP
        self.sink = Sink(self.home / "effects")
        self.history = h.History()
        self.history.sink_is_exact = self.is_own
        self.faults = Faults(self.history)
        self._watching = threading.Event()
        self._watchers: list[threading.Thread] = []
        self._positions: dict[int, int] = {}
        self._answered_last = ""
        self.ever_started: list[str] = []
        environment = {HOME: str(self.home), **target.environment}
        if self.is_own:
            return OWN_APP, environment
        wrapped = {APP: target.app, APP_DIR: str(target.app_dir)}
        return "oncekeeper.chaos.workload.wrapped:app", environment | wrapped

    # --- start and stop -------------------------------------------------------------------------------------

    def close(self) -> None:
        """Heals all faults, and ends all processes that were started here."""
        try:
            self.faults.heal_all()
        finally:
            self._watching.set()
            super().close()
            for watcher in self._watchers:
                watcher.join(5)

    def start(
        self, *nodes: str, settings: Mapping[str, object] | None = None, env: Mapping[str, str] | None = None
    ) -> None:
        for node in nodes or self.names:
            self.start_node(node, {"record_history": self.witness_path(node), **(settings or {})}, env)
            if not self.ever_started:
                self._watch(self._watch_log)
            if node not in self.ever_started:
                self.ever_started.append(node)
                self._watch(partial(self._watch_node, node))

    def _watch(self, watch: Callable[[], None]) -> None:
        self._watchers.append(threading.Thread(target=watch, daemon=True))
        self._watchers[-1].start()

    def start_dead(self, *nodes: str) -> None:
        """Starts those of the nodes that do not run."""
        if dead := [node for node in nodes if not self.is_running(node)]:
            self.start(*dead)

    def died(self, *nodes: str, seconds: float = WAIT_S) -> str:
        """Waits until one of these nodes has killed itself or was killed by a handler, and returns its name."""
        return self.first_to_end(*nodes, seconds=seconds)[0]

    def witness_path(self, node: str) -> Path:
        return self.cluster.node_dir(node) / "witness.jsonl"

    def raft_dir(self, node: str) -> Path:
        return self.cluster.node_dir(node) / "raft"

    # --- asking -----------------------------------------------------------------------------------------------

    def config(self) -> NodeConfig:
        return load_config(self.cluster.config_path(self.names[0]))

    def positions(self) -> list[tuple[int, int]]:
        return read_positions(self.cluster)

    def post(self, path: str, body: object, seconds: float = 5.0) -> tuple[int, dict[str, Any]]:
        """Sends a POST request to one node after the other until one answers. Returns the status and the document.
        The status is 0 if none answers.

        Begins with the node that answered last. Otherwise each request would wait for the same paused node."""
        for node in sorted(self.running(), key=lambda each: each != self._answered_last):
            status, document = self._ask(node, "POST", path, json.dumps(body).encode(), seconds)
            if status:
                self._answered_last = node
                return status, document
        return 0, {}

    def term(self) -> int:
        """Returns the latest term that a node reports. Waits until one answers."""
        return eventually(
            "a node tells its term", lambda: max((t for _, t in self.roles().values()), default=0), WAIT_S
        )

    def others(self, node: str) -> tuple[str, ...]:
        return tuple(each for each in self.names if each != node)

    def followers(self) -> tuple[str, ...]:
        return self.others(self.leader())

    def wait_up(self, *nodes: str, seconds: float = 0.0) -> None:
        """Waits until the nodes take work. By default waits only for running nodes, because a fault may have ended
        a node."""
        super().wait_up(*(nodes or self.running()), seconds=seconds)

    # --- faults -----------------------------------------------------------------------------------------------

    def killed(self, *nodes: str) -> Fault:
        """Returns a fault that kills nodes with SIGKILL. Healing starts them again."""

        def strike() -> None:
            self.kill(*(node for node in nodes if self.is_running(node)))

        return Fault("killed", nodes, strike, lambda: self.start_dead(*nodes))

    def paused(self, *nodes: str) -> Fault:
        """Suspends only the nodes' own processes with SIGSTOP; their workers continue. Healed by SIGCONT."""

        def send(number: signal.Signals) -> None:
            for node in nodes:
                if self.is_running(node):
                    self.signal(node, number)

        return Fault("paused", nodes, lambda: send(signal.SIGSTOP), lambda: send(signal.SIGCONT))

    # --- watching -----------------------------------------------------------------------------------------------

    def _watch_node(self, node: str) -> None:
        led = 0
        while not self._watching.wait(self._poll_s):
            if not self.is_running(node):
                answer = None
            else:
                answer = self.ask(node, "/v1/status?local=1", 0.5)
                self._record_memory(node)
            term = int(answer["term"]) if answer and answer["role"] == "leader" else 0
            if term != led:
                if led:
                    self.history.leaders.append(h.Led(now_ns(), node, led, leads=False))
                if term:
                    self.history.leaders.append(h.Led(now_ns(), node, term))
                led = term

    def _record_memory(self, node: str) -> None:
        process = self.processes.get(node)  # a scenario may have killed it in the meantime
        if process is not None and (held := rss_bytes(process.pid)):
            self.history.memory.append(h.Memory(now_ns(), node, held))

    def _watch_log(self) -> None:
        while not self._watching.wait(self._poll_s):
            self.record_positions()

    def record_positions(self) -> None:
        at_ns = now_ns()
        known = self._positions
        for partition, committed in self.positions():
            if known.get(partition) != committed:
                known[partition] = committed
                self.history.positions.append(h.Position(partition, committed, at_ns))
