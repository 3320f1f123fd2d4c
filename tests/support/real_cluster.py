"""Real clusters under test: nodes as processes that are killed and paused at will, and the whole history judged."""

from __future__ import annotations

import json
import signal
import sqlite3
import threading
from collections import Counter
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from oncekeeper.chaos.harness.node_processes import NodeProcesses
from oncekeeper.chaos.harness.nodes import read_positions
from oncekeeper.chaos.harness.waiting import WAIT_S, eventually
from oncekeeper.chaos.harness.worker_processes import WorkerProcesses
from oncekeeper.chaos.invariants import check as checkers
from oncekeeper.chaos.recording import events as h
from oncekeeper.chaos.scenarios.gather import tell_decisions, tell_log
from oncekeeper.chaos.workload.sink import EFFECT, Sink
from oncekeeper.cli.api import Api, connect_directory
from oncekeeper.cli.output import CliError
from oncekeeper.dedup.ids import Ids, TaskId, id_text, parse_id
from oncekeeper.log.embedded.file import log_path
from oncekeeper.log.embedded.log import open_log
from oncekeeper.log.port import TaskLog
from oncekeeper.node.cluster.directory import create
from tests.support.cli_shop import ask_nodes
from tests.support.places import ALONE, SHORT_GRACES, place_settings
from tests.support.programs import ROOT

SETTINGS: dict[str, object] = {
    "testimony_wait_ms": 1000,
    "cpu_workers": 1,
    "io_workers": 1,
    **SHORT_GRACES,
}
WORKER = "w1"
WORKER_OPTIONS = "--cpu-workers", "1", "--async-tasks", "1024"
HELD = "careful careful_cpu careful_async threaded computed awaited hidden_async hidden_generator"
POLICIES = dict.fromkeys(HELD.split(), "hold") | {"falters": "rerun"}


class Effects(Sink):
    def read(self) -> list[tuple[str, int, int]]:  # type: ignore[override]
        """(id, fence, pid) of every effect, in order."""
        return [(each.id_text, each.fence, each.pid) for each in super().read() if each.what == EFFECT]


class RealCluster(NodeProcesses):
    watch_s = 0.1
    origin = b""
    """A snapshot of the ledger with which the history begins, if that is no empty one."""

    def __init__(
        self,
        folder: Path,
        *,
        nodes: int = 3,
        settings: Mapping[str, object] | None = None,
        env: Mapping[str, str] | None = None,
        app: str = "tests.support.real_app:app",
        data: Path | None = None,
        log_settings: Mapping[str, object] | None = None,
        is_remote: bool = False,
        coordinate_only: bool = False,
    ) -> None:
        """``data``: the cluster's own directory, if it shall not be in ``folder``. ``is_remote``: the nodes have no
        application, and one remote worker runs it. ``coordinate_only``: the same, but the test starts the
        ``workers``."""
        self.home = folder / "home"
        for each in ("traps", "caught", "released"):
            (self.home / each).mkdir(parents=True)
        cluster = create(
            data or folder / "data",
            nodes=nodes,
            app_dir=ROOT,
            settings={**SETTINGS, **(ALONE if nodes == 1 else {}), **(settings or {})},
            **place_settings(app, is_remote or coordinate_only, log_settings),
        )
        super().__init__(cluster, {"ONCE_TEST_HOME": str(self.home), **(env or {})})
        self.nodes = self.names
        self.is_remote = is_remote
        self.workers = WorkerProcesses(cluster, app, ROOT, folder / "workers", self.environment)
        self.sink = Effects(self.home / "effects")
        self.history = h.History()
        self.keys: dict[TaskId, str] = {}
        self._apis: dict[tuple[str, ...], Api] = {}
        self._names = 0
        self._watching = threading.Event()
        self._watcher: threading.Thread | None = None

    # --- start and stop -------------------------------------------------------------------------------------

    def close(self) -> None:
        self.stop_watching()
        self.workers.kill(*self.workers.processes)
        super().close()

    def start(self, *nodes: str, crash_at: str = "", env: Mapping[str, str] | None = None) -> None:
        for node in nodes or self.nodes:
            self.start_node(node, {"crash_at": crash_at} if crash_at else {}, env)
        if self.is_remote and not self.workers.processes:
            self.workers.start(WORKER, *WORKER_OPTIONS)
        if self._watcher is None:
            self._watcher = threading.Thread(target=self._watch_positions, daemon=True)
            self._watcher.start()

    def up(self, *nodes: str, **how: Any) -> None:
        """Starts these nodes, or all, and waits until the cluster takes work."""
        self.start(*nodes, **how)
        self.wait_up()

    def start_node(
        self, node: str, settings: Mapping[str, object] | None = None, env: Mapping[str, str] | None = None
    ) -> None:
        self._apis.clear()
        super().start_node(node, settings, env)

    def wait_up(self, *nodes: str, seconds: float = 0.0) -> None:
        super().wait_up(*nodes, seconds=seconds)
        if self.is_remote:
            self.workers.wait_connected()

    def handlers_log(self) -> str:
        """Returns the log of the process whose workers run the handlers, in a cluster of one node."""
        return self.workers.log_text(WORKER) if self.is_remote else self.log_text("n1")

    def stop(self, *nodes: str, seconds: float = WAIT_S) -> dict[str, int]:
        """Asks these nodes to drain, or all. Returns their exit codes."""
        return super().stop(*(nodes or self.processes), seconds=seconds)

    def running(self) -> tuple[str, ...]:
        """The nodes that have not ended. The cluster forgets those that have."""
        self.processes = {node: self.processes[node] for node in super().running()}
        return tuple(self.processes)

    def pause(self, node: str) -> None:
        """SIGSTOP, at a moment at which the node is not writing the shared log.

        A process that stands still within a write transaction of SQLite keeps everybody else's writes waiting: an
        embedded log is one machine's, and there a stopped process is somebody's doing (docs/operate/cluster.md).
        """
        while True:
            self.signal(node, signal.SIGSTOP)
            log = sqlite3.connect(log_path(self.cluster.dir), timeout=2, isolation_level=None)
            try:
                log.execute("BEGIN IMMEDIATE")
                log.execute("ROLLBACK")
            except sqlite3.OperationalError:
                self.signal(node, signal.SIGCONT)
            else:
                return
            finally:
                log.close()

    def node_of(self, pid: int) -> str:
        return next(node for node, process in self.processes.items() if process.pid == pid)

    def ended(self) -> dict[str, int]:
        """The nodes that ended by themselves, at least one, with their exit codes; reaped."""

        def codes() -> dict[str, int]:
            found = {node: process.poll() for node, process in self.processes.items()}
            return {node: code for node, code in found.items() if code is not None}

        found = eventually("a node ends", codes)
        for node in found:
            del self.processes[node]
        return found

    def died(self) -> str:
        """The node that was killed by itself, or by a handler; its process is reaped."""
        node, code = self.first_to_end()
        assert code == -signal.SIGKILL, f"{node} ended with {code}\n{self.log_text(node)[-3000:]}"
        return node

    # --- asking ---------------------------------------------------------------------------------------------

    def api(self, *nodes: str) -> Api:
        """Its connections are kept for the next questions, until a node is started, perhaps from a copy."""
        chosen = nodes or tuple(node for node in self.nodes if node in self.processes)
        api = self._apis.get(chosen)
        if api is None:
            api = self._apis[chosen] = connect_directory(self.cluster.dir)
            api.keep_only([self.cluster.peers[node].http for node in chosen])
        return api

    def status(self) -> dict[str, Any] | None:
        """Asks over the kept connections, because tests ask very often, and each one costs a TLS handshake."""
        try:
            return dict(self.api().get("/v1/status"))
        except CliError:
            return None

    def cli(self, *arguments: str, expect: int = 0) -> Any:
        """A command as a user types it; its JSON document."""
        code, out, error = ask_nodes(*arguments, ONCEKEEPER_CLUSTER=str(self.cluster.dir))
        assert code == expect, f"{arguments}: {code}\n{out}\n{error}"
        return json.loads(out)

    def executed(self) -> int:
        """What some live node has in its ledger; 0 where none can say."""
        status = self.status()
        return int(status["tasks"]["executed"]) if status else 0

    # --- work -----------------------------------------------------------------------------------------------

    def name(self) -> str:
        self._names += 1
        return f"t{self._names}"

    def submit(
        self, handler: str = "once", *, count: int = 1, wait: str = "", key: str = "", **options: Any
    ) -> Ids:
        """Acknowledged when this returns. With ``wait``, each waits "before" or "after" its effect."""
        return self.send(handler, self.bodies(count, wait, key), keys=[key] * count if key else (), **options)

    def bodies(self, count: int, wait: str = "", key: str = "", **more: object) -> list[dict[str, Any]]:
        names = [key or self.name() for _ in range(count)]  # the same key asks for the same work
        for name in names if wait else ():
            (self.home / "traps" / name).touch()
        return [{"name": name, **({"wait": wait} if wait else {}), **more} for name in names]

    def send(self, handler: str, bodies: list[dict[str, Any]], queue: str = "default", **options: Any) -> Ids:
        texts = [json.dumps(body).encode() for body in bodies]
        ids = self.client.send(f"real.{handler}", texts, queue=queue, **options)
        self.acknowledged(ids, handler)
        self.keys.update(zip(ids, (body["name"] for body in bodies), strict=True))
        return ids

    def acknowledged(self, ids: Iterable[TaskId], handler: str, acknowledged: bool = True) -> None:
        self.history.submit(ids, POLICIES.get(handler, "check"), acknowledged=acknowledged)

    def caught(self, task_id: TaskId) -> tuple[int, int]:
        """(worker's pid, node's pid) of the task that waits in its trap."""
        note = self.home / "caught" / self.keys[task_id]
        eventually(f"{task_id} is caught", note.exists)
        worker, node = note.read_text().split()
        return int(worker), int(node)

    def caught_by(self, ids: Iterable[TaskId]) -> set[int]:
        """The nodes (pids) that have some of these waiting in their traps."""
        notes = [self.home / "caught" / self.keys[task_id] for task_id in ids]
        return {int(note.read_text().split()[1]) for note in notes if note.exists()}

    def release(self, task_id: TaskId) -> None:
        (self.home / "released" / self.keys[task_id]).touch()

    def state(self, task_id: TaskId) -> str:
        return str(self.api().get(f"/v1/tasks/{id_text(task_id)}")["state"])

    def effects_of(self, ids: Iterable[TaskId]) -> list[int]:
        found = Counter(parse_id(name) for name, _, _ in self.sink.read())
        return [found[task_id] for task_id in ids]

    # --- judging --------------------------------------------------------------------------------------------

    def _watch_positions(self) -> None:
        while not self._watching.wait(self.watch_s):
            self._record_positions()

    def _record_positions(self) -> None:
        self.history.positions += [h.Position(*each) for each in read_positions(self.cluster)]

    def stop_watching(self) -> None:
        """Looks at no more positions until nodes are started again."""
        self._watching.set()
        if self._watcher is not None:
            self._watcher.join()
            self._watcher = None
        self._watching.clear()

    def check(self, *, open_suspects: bool = False, troubled: tuple[str, ...] = ()) -> h.History:
        """All nodes run and all is done: judge everything since the cluster was made.

        ``open_suspects``: tasks that wait for a person may be there; else each acknowledged one has ended.
        ``troubled``: nodes whose logs may tell of grave trouble; the others' must not.
        """
        status = self.wait_idle(committed=True)
        history = self.history
        tasks = status["tasks"]
        history.counted = h.Counted(tasks["executed"], tasks["dead"], tasks["cancelled"], tasks["suspect"])
        history.effects = [h.Effect(parse_id(name), fence, pid) for name, fence, pid in self.sink.read()]
        self._record_digests()
        tell_decisions(history, self.cluster, origin=self.origin)
        tell_log(history, self.open_log())
        self._record_positions()
        wanted = tuple(
            checker
            for checker in checkers.ALL
            if not (open_suspects and checker is checkers.tasks.each_acknowledged_task_ends_once)
        )
        wrong = checkers.violations(history, wanted)
        assert not wrong, self._report(wrong)
        self.check_logs(troubled)
        return history

    def wait_committed(self) -> None:
        """Until the positions have passed all that there is: it has ended, or is kept until it is due."""

        def all_passed() -> bool:
            status = self.status()
            return status is not None and all(row["committed"] == row["end"] for row in status["partitions"])

        eventually("every position is committed up to the end", all_passed)

    def _record_digests(self) -> None:
        """The running replicas' own digests, several looks each; the replay below is held against them."""
        for _ in range(3):
            for node in self.processes:
                answer = self.api(node).get("/v1/node", digest=1)
                digest = h.Digest(node, answer["ledger_index"], answer["ledger_digest"])
                self.history.digests.append(digest)

    def open_log(self) -> TaskLog:
        return open_log(self.cluster.dir, cluster_id=self.cluster.cluster_id)

    def check_logs(self, troubled: tuple[str, ...] = ()) -> None:
        for node in self.nodes:
            if node in troubled:
                continue
            bad = [
                line
                for line in self.log_text(node).splitlines()
                if ("Traceback" in line and '"handler": ' not in line)
                or '"level": "critical"' in line
                or "never retrieved" in line
            ]
            assert not bad, f"{node}'s log:\n" + "\n".join(bad[:5])

    def _report(self, wrong: Mapping[str, list[str]]) -> str:
        lines = [f"history of {self.cluster.dir}:"]
        for name, found in wrong.items():
            lines += [f"{name}: {len(found)}", *(f"    {each}" for each in found[:10])]
        return "\n".join(lines)
