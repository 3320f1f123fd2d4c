"""Three real nodes, which are killed on request and started again."""

from __future__ import annotations

import itertools
import json
import math
import re
import signal
import time
from collections.abc import Callable, Iterable
from contextlib import closing
from pathlib import Path
from typing import Any, cast

from oncekeeper.chaos.harness.node_processes import NodeProcesses
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.harness.worker_processes import WorkerProcesses
from oncekeeper.connection.api_client import ApiClient, NoReply
from oncekeeper.connection.discovery import http_token, tls_context
from oncekeeper.console.node_client import NodeClient
from oncekeeper.errors import Refused
from oncekeeper.log.plugins import LogAddress, plugin_of
from oncekeeper.node.cluster.directory import create, read_secret
from oncekeeper.node.cluster.settings import SETTINGS as KNOWN
from tests.applications.plan import FORGETS_S, World
from tests.applications.witness import NODE_VARIABLE, OLD_VARIABLE, WORKER_VARIABLE
from tests.support.places import SHORT_GRACES

PARTITIONS = 6
KAFKA_PARTITIONS = 2  # of each queue, and a cluster has dozens of those
NODES_USER = "nodes"
KILL_AFTER_S = {"kill": 0.0, "freeze": 2.0, "stop": 60.0}
WORKERS = 2
WORKER_OPTIONS = "--threads", "64", "--cpu-workers", "1", "--isolated-workers", "1"
SETTINGS = {
    "session_timeout_ms": 20_000,  # a busy machine shall cost no node its session
    "testimony_wait_ms": 90_000,  # each killed node comes back in time, so a task that never started is in no doubt
    "stall_ms": 6_000,
    "check_wait_ms": 15_000,  # some checks never tell
    "cpu_workers": 1,
    "isolated_workers": 1,
}
# A killed worker never testifies.
REMOTE_SETTINGS = {"testimony_wait_ms": 3_000, "worker_lease_ms": 10_000, **SHORT_GRACES}
# No setting changes how long the ledger remembers. Python imports this file when a node starts.
FORGETFUL = f"""\
import sys
import time
from importlib import import_module
from importlib.util import find_spec

if {{"oncekeeper.node", "oncekeeper.node.diskless"}} & set(sys.orig_argv):
    from oncekeeper.raft.ledger import ledger, state

    short = state.LedgerSettings(keyed_retention_ms={FORGETS_S}_000, closed_retention_ms={FORGETS_S}_000)
    ledger.Ledger.__init__.__defaults__ = (short, *ledger.Ledger.__init__.__defaults__[1:])
    state.LedgerState.FORGET_STEP_MS = 1000
    # The leader's passes must keep up with that.
    for name, job in (("delay_cleaner", "DelayCleaner"), ("memory_renewer", "MemoryRenewer")):
        if find_spec(name := "oncekeeper.node.leader." + name):
            module = import_module(name)
            module.FIRST_MS = module.PASS_MS = 1000
            getattr(module, job).__init__.__defaults__ = (10,)  # the pause between two steps
    if renew := getattr(getattr(module, "MemoryRenewer", None), "renew_all", None):

        async def timed(self):
            with open(__file__ + ".passes", "a", buffering=1) as file:
                began = time.time()
                file.write(f"{{began}} inf\\n")
                is_complete = await renew(self)
                file.write(f"{{began}} {{time.time()}}\\n")
            return is_complete

        module.MemoryRenewer.renew_all = timed
"""


class NoAnswer(Exception):
    """No node could serve a request."""


def whole(ask: Callable[[], dict[str, Any]]) -> dict[str, Any]:
    """Waits for an answer that claims to be complete. On a slow machine a node may rightly say that it is behind,
    or that another did not answer in time. A node that answers with an error is no reason to wait."""

    def look() -> dict[str, Any] | None:
        answer = ask()
        silent = set(answer.get("unreachable", ())) - set(answer.get("faults", ()))
        return None if silent or answer.get("stale") or answer.get("fresh") is False else answer

    return eventually("an answer is complete", look)


class Cluster(NodeProcesses):
    def __init__(self, folder: Path, module: str, log_url: str, world: World) -> None:
        partitions = KAFKA_PARTITIONS if world.log == "kafka" else PARTITIONS
        log = {"log": log_url, "partitions": partitions} | (
            {"coordinate_only": True} if world.is_remote else {}
        )
        settings = SETTINGS | (REMOTE_SETTINGS if world.is_remote else {})
        made = create(
            folder / "data",
            nodes=3,
            app="" if world.is_remote else f"{module}:app",
            app_dir=folder,
            settings={name: value for name, value in settings.items() if name in KNOWN},  # in another tree
            log_settings=log,
            http_tls=world.is_by_addresses,
        )
        place = LogAddress(url=log_url, directory=made.dir, cluster_id=made.cluster_id, partitions=partitions)
        plugin_of(log_url).open(place, create=True).close()
        self._log_place = place
        super().__init__(made)
        self.name = str(made.dir)
        self.token = http_token(read_secret(made.dir))
        self._tls = tls_context(str(made.certs_dir / "ca.pem")) if made.http_tls else None
        self._api = ApiClient([], self.token, self._tls)
        self._prepare(folder, world)

    def _prepare(self, folder: Path, world: World) -> None:
        self._folder = folder
        if world.forgets:
            (folder / "sitecustomize.py").write_text(FORGETFUL)
        self.environment |= {"PYTHONPATH": str(folder), "PGUSER": NODES_USER}
        self.holders = {node: node for node in self.names}
        """What the witness calls each node."""
        self._kill_at: dict[str, float] = {}
        self.old_code = set(self.names[1:] if world.has_values else ())
        """The nodes that start with the application as it is before the deploy."""
        self.pids: dict[str, int] = {}
        self.lost_workers: dict[str, float] = {}

    def close(self) -> None:
        super().close()
        self._api.close()

    def create_topics(self, queues: Iterable[str]) -> None:
        """Otherwise dozens of new queues would keep the brokers busy, and the nodes would rebalance for each."""
        with closing(cast(Any, plugin_of(self._log_place.url).open(self._log_place, create=True))) as log:
            for queue in queues:
                log._topics.of_queue(queue)

    def address_of(self, node: str) -> str:
        return str(self.cluster.peers[node].http)

    def console_client(self) -> NodeClient:
        return NodeClient(list(map(self.address_of, self.names)), self.token, self._tls)

    def strike(self, node: str, fault: str) -> None:
        """Lets ``tend`` end a node: it is killed at once, or after it was frozen; or it stops by itself."""
        if fault != "kill":
            self.signal(node, signal.SIGSTOP if fault == "freeze" else signal.SIGTERM)
        at = time.time() + KILL_AFTER_S[fault]
        self._kill_at[node] = min(at, self._kill_at.get(node, at))

    @property
    def is_struck(self) -> bool:
        return bool(self._kill_at)

    def tend(self) -> int:
        """Kills the nodes whose time has come, and starts those that do not run. Returns how many have ended."""
        due = [node for node, at in self._kill_at.items() if at <= time.time() or not self.is_running(node)]
        for node in due:
            del self._kill_at[node]
            self.kill(node)
        for node in self.names:
            if node not in self.processes:
                self.start_node(node, env={NODE_VARIABLE: node, OLD_VARIABLE: "1" * (node in self.old_code)})
                self.pids[node] = self.pid(node)
            elif not self.is_running(node) and node not in self._kill_at:
                log = self.log_text(node)
                raise RuntimeError(f"{node} has ended by itself:\n{log[-3000:]}")
        return len(due)

    def renewed_too_slowly(self) -> bool:
        """Whether the machine was too slow for the short memory: an id must be renewed in the second half of it."""
        return any(min(end, time.time()) - began > FORGETS_S / 5 for began, end in self.renewals().items())

    def renewals(self) -> dict[float, float]:
        """Returns when each pass of the renewer has ended, by its start. One that goes on ends at infinity."""
        path = self._folder / "sitecustomize.py.passes"
        lines = path.read_text().splitlines() if path.exists() else []
        return {float(began): float(end) for began, end in map(str.split, lines)}

    def has_lapses(self) -> bool:
        """Whether one process of a node has opened two sessions, so that it must have lost the first."""
        logs = map(self.log_text, self.names)
        incarnations = [each for log in logs for each in re.split(r"node [\w-]+, pid ", log)]
        return any(incarnation.count(" opened, incarnation ") > 1 for incarnation in incarnations)

    def is_whole(self) -> bool:
        try:
            nodes = self.request("GET", "/v1/status")["nodes"]
        except NoAnswer:
            return False
        return not self._kill_at and sum(row["takes_work"] for row in nodes) == len(self.names)

    def states(self, groups: list[list[str]]) -> dict[str, str]:
        """Returns the state of each id. The nodes only count states, so this is quick if those of a group are
        equal."""
        found: dict[str, str] = {}
        groups = [ids[at : at + 1000] for ids in groups for at in range(0, len(ids), 1000)]
        while groups:
            ids = groups.pop()
            counts = self.request("POST", "/v1/tasks/states", {"ids": ids})["states"]
            if len(counts) > 1:
                groups += ids[: len(ids) // 2], ids[len(ids) // 2 :]
            else:
                found |= dict.fromkeys(ids, *counts)
        return found

    def has_task(self, task_id: str) -> bool:
        try:
            self.request("GET", f"/v1/tasks/{task_id}/result")
        except Refused:
            return False
        return True

    def is_delayed(self, task_id: str) -> bool:
        return bool(whole(lambda: self.request("GET", f"/v1/tasks/{task_id}"))["state"] == "delayed")

    def merged_into(self, task_id: str) -> str | None:
        lead: str | None = whole(lambda: self.request("GET", f"/v1/tasks/{task_id}"))["merged_into"]
        return lead

    def lacks_end(self, task_id: str) -> bool:
        """Whether no history says how an executed or dead task has ended."""
        task = whole(lambda: self.request("GET", f"/v1/tasks/{task_id}"))
        if task["state"] == "dead":
            return not any(each["fence"] == task["fence"] and each["cause"] for each in task["attempts"])
        is_ruled = any((each["kind"], each["what"]) == ("resolved", "executed") for each in task["events"])
        return not is_ruled and not any(each["ending"] == "done" for each in task["attempts"])

    def recorded_late_s(self) -> float:
        """Returns how far the histories are out of order. A node records an attempt when it has settled it, which
        may be after one that has ended later."""
        late_ms = 0
        for node in self.names:
            after = ""
            oldest_ms = math.inf
            while after is not None:
                page = self.request("GET", f"/v1/tasks?local=1&limit=1000&after={after}", node=node)
                for attempt in page["attempts"]:
                    oldest_ms = min(oldest_ms, attempt["ended_ms"])
                    late_ms = max(late_ms, attempt["ended_ms"] - oldest_ms)
                after = page["next"]
        return late_ms / 1000

    def unstarted(self, handler: str) -> dict[str, str]:
        """Returns the state of each task of this handler that waits, is delayed, or is cancelled."""
        found: dict[str, str] = {}
        for state in ("waiting", "delayed", "cancelled"):
            after = ""
            while after is not None:
                page = self.request("GET", f"/v1/tasks?state={state}&handler={handler}&after={after}")
                found |= {row["id"]: state for row in page["tasks"]}
                after = page["next"]
        return found

    def end_in_history(self, task_id: str) -> str:
        """Returns how a task has ended, also if the ledger has forgotten it; empty if it has not."""
        try:
            task = self.request("GET", f"/v1/tasks/{task_id}")
        except Refused:
            return ""
        endings = {each["ending"] for each in task["attempts"]}
        events = {each["what"] if each["kind"] == "resolved" else each["kind"] for each in task["events"]}
        if "done" in endings or "executed" in events:
            return "executed"
        return "cancelled" if "cancelled" in events else "dead" if task["state"] == "dead" else ""

    def why_suspected(self, task_id: str, fence: int) -> str:
        """Returns why this claim of a task became a suspect; empty if it has not."""
        try:
            events = self.request("GET", f"/v1/tasks/{task_id}")["events"]
        except Refused:
            return ""
        found = (each["what"] for each in events if (each["kind"], each["fence"]) == ("suspected", fence))
        return next(found, "")

    def request(self, method: str, path: str, body: object = None, node: str = "") -> dict[str, Any]:
        """Asks this node, or the first one that answers. Raises NoAnswer, or Refused."""
        content = None if body is None else json.dumps(body).encode()
        for name in [node] if node else [name for name in self.names if name not in self._kill_at]:
            if not (address := self.address_of(name)):
                continue
            try:
                reply = self._api.ask_one(address, method, path, content, timeout_s=20, connect_s=2)
            except NoReply:
                continue
            if reply.status < 400:
                return reply.document()
            if reply.status < 500:
                raise Refused(f"{path}: {reply.document()}", reply.status)
        raise NoAnswer(path)


class RemoteCluster(Cluster):
    """Its nodes have no application. Each remote worker that ends is replaced by one with a new name."""

    def __init__(self, folder: Path, module: str, log_url: str, world: World) -> None:
        super().__init__(folder, module, log_url, world)
        self._workers = WorkerProcesses(
            self.cluster, f"{module}:app", folder, folder / "workers", self.environment
        )
        self._started: list[str] = []
        self._end_at: dict[str, float] = {}
        self._victims = itertools.cycle(("worker", "node", "both"))

    def close(self) -> None:
        self._workers.kill(*self._workers.processes)
        super().close()

    def strike(self, node: str, fault: str) -> None:
        """``node`` may also be a remote worker. Then the fault hits it, its gateway, or both."""
        if node in self.names:
            super().strike(node, fault)
            return
        victim = next(self._victims)
        if victim != "worker" and (gateway := self._workers.gateways(node)[-1]) in self.processes:
            super().strike(gateway, fault)
        if victim != "node" and node in self._workers.processes:
            if fault != "stop":
                self.lost_workers.setdefault(node, time.time())
            if fault != "kill":
                self._workers.signal(node, signal.SIGSTOP if fault == "freeze" else signal.SIGTERM)
            at = time.time() + KILL_AFTER_S[fault]
            self._end_at[node] = min(at, self._end_at.get(node, at))

    def tend(self) -> int:
        workers = self._workers
        ended = super().tend()
        for name, process in list(workers.processes.items()):
            if process.poll() is not None and name not in self._end_at:
                raise RuntimeError(f"{name} has ended by itself:\n{workers.log_text(name)[-3000:]}")
            if process.returncode is not None or self._end_at.get(name, math.inf) <= time.time():
                if process.returncode != 0:
                    self.lost_workers.setdefault(name, time.time())
                workers.kill(name)
                del self._end_at[name]
                ended += 1
        while len(workers.processes) < WORKERS:
            self._started.append(name := f"w{len(self._started) + 1}")
            workers.start(name, *WORKER_OPTIONS, env={WORKER_VARIABLE: name})
        return ended

    def has_lapses(self) -> bool:
        logs = map(self._workers.log_text, list(self._started))
        return super().has_lapses() or any("no node has renewed the lease" in log for log in logs)

    def is_whole(self) -> bool:
        names = list(self._workers.processes)
        is_connected = len(names) == WORKERS and all(map(self._workers.gateways, names))
        return is_connected and not self._end_at and super().is_whole()
