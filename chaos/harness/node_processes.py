"""Runs the nodes of a cluster as child processes, sends them requests, and waits for them. Benchmarks, fault
scenarios and tests all build on this class.

There is no supervisor: a node that died stays dead until the caller starts it again. We keep a handle of each
process, and never search for one by name. The kernel kills the nodes when our own process ends.
"""

from __future__ import annotations

import json
import signal
import subprocess
from collections.abc import Mapping
from contextlib import closing
from typing import Any, Self

from oncekeeper.chaos.harness.waiting import WAIT_S, NotInTime, eventually
from oncekeeper.client import Client
from oncekeeper.connection.api_client import ApiClient, NoReply
from oncekeeper.connection.discovery import find_cluster, tls_context
from oncekeeper.node.cluster.directory import ClusterDirectory
from oncekeeper.node.cluster.spawning import spawn_node

END_S_MAX = 60.0
ASK_S = 1.0  # needed because a suspended node still accepts connections, but never answers


class NodeProcesses:
    """Starts and stops nodes. ``environment`` is added to our own environment for each node."""

    wait_s = WAIT_S
    """How long the methods wait for a condition."""

    def __init__(self, cluster: ClusterDirectory, environment: Mapping[str, str] | None = None) -> None:
        self.cluster = cluster
        self.names = tuple(cluster.peers)
        self.environment = dict(environment or {})
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self._client: Client | None = None

    # --- start and stop -----------------------------------------------------------------------------------------

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Kills all nodes."""
        self.kill(*self.processes)
        self.forget_client()

    def start_node(
        self, node: str, settings: Mapping[str, object] | None = None, env: Mapping[str, str] | None = None
    ) -> None:
        """Starts one node. ``settings`` and ``env`` are for this start only."""
        options = [word for key, value in (settings or {}).items() for word in ("--set", f"{key}={value}")]
        self.processes[node] = spawn_node(
            self.cluster, node, *options, env={**self.environment, **(env or {})}
        )

    def kill(self, *nodes: str) -> None:
        """Sends SIGKILL, and waits until the processes are gone."""
        for node in nodes:
            self.processes[node].kill()
        for node in nodes:
            self.processes.pop(node).wait(END_S_MAX)

    def stop(self, *nodes: str, seconds: float = 60.0) -> dict[str, int]:
        """Asks nodes to drain and end. Returns their exit codes. Raises TimeoutExpired."""
        for node in nodes:
            self.processes[node].send_signal(signal.SIGTERM)
        codes = {node: self.processes[node].wait(seconds) for node in nodes}
        for node in nodes:
            del self.processes[node]
        return codes

    def signal(self, node: str, number: int) -> None:
        self.processes[node].send_signal(number)

    def first_to_end(self, *nodes: str, seconds: float = 0.0) -> tuple[str, int]:
        """Waits until one of these nodes (by default any node) has ended by itself. Returns its name and exit
        code."""

        def dead() -> str | None:
            return next((each for each in nodes or tuple(self.processes) if not self.is_running(each)), None)

        node = eventually(f"one of {', '.join(nodes or self.names)} ends", dead, seconds or self.wait_s, 0.02)
        return node, self.processes.pop(node).wait()

    def pid(self, node: str) -> int:
        return self.processes[node].pid

    def is_running(self, node: str) -> bool:
        return (process := self.processes.get(node)) is not None and process.poll() is None

    def running(self) -> tuple[str, ...]:
        return tuple(node for node in self.names if self.is_running(node))

    def log_text(self, node: str) -> str:
        return (self.cluster.node_dir(node) / "node.log").read_text("utf-8", "replace")

    # --- asking -------------------------------------------------------------------------------------------------

    @property
    def client(self) -> Client:
        if self._client is None:
            self._client = Client(self.cluster.dir)
        return self._client

    def forget_client(self) -> None:
        """Closes the client. The next one is new, with no file open and no ids leased."""
        if self._client is not None:
            self._client.close()
        self._client = None

    def ask(self, node: str, path: str, seconds: float = ASK_S) -> dict[str, Any] | None:
        """Sends a GET request to this node. Returns its answer, or None if it does not answer in time."""
        status, document = self._ask(node, "GET", path, None, seconds)
        return document if status == 200 else None

    def _ask(
        self, node: str, method: str, path: str, body: bytes | None, seconds: float
    ) -> tuple[int, dict[str, Any]]:
        found = find_cluster(self.cluster.dir)  # each time, because tests change certificates and secrets
        tls = tls_context(found.ca) if found.urls[0].startswith("https://") else None
        address = str(self.cluster.peers[node].http)
        with closing(ApiClient([address], found.token, tls)) as api:
            try:
                reply = api.ask_one(address, method, path, body, timeout_s=seconds, connect_s=seconds)
                return reply.status, reply.document()
            except NoReply, ValueError:
                return 0, {}

    def status(self) -> dict[str, Any] | None:
        """Returns the status of the whole cluster, from the first node that answers."""
        return next((found for node in self.running() if (found := self.ask(node, "/v1/status", 5.0))), None)

    def roles(self) -> dict[str, tuple[str, int]]:
        """Returns the role and the term that each node reports, for all nodes that answer."""
        found = {node: self.ask(node, "/v1/node") for node in self.names if self.is_running(node)}
        return {node: (str(one["role"]), int(one["term"])) for node, one in found.items() if one}

    def all_take_work(self, *nodes: str) -> bool:
        """Whether all of these nodes take work (by default all nodes that were started)."""
        answers = (self.ask(node, "/v1/node") for node in nodes or tuple(self.processes))
        return all(each and each["takes_work"] for each in answers)

    # --- waiting ------------------------------------------------------------------------------------------------

    def leader(self, among: tuple[str, ...] = ()) -> str:
        """Waits until a node reports that it is the leader. If several do, returns the one with the latest term."""

        def latest_leader() -> str | None:
            led = [
                (term, node)
                for node, (role, term) in self.roles().items()
                if role == "leader" and (not among or node in among)
            ]
            return max(led)[1] if led else None

        return eventually("a leader", latest_leader, self.wait_s)

    def wait_up(self, *nodes: str, seconds: float = 0.0) -> None:
        """Waits until these nodes (by default all that were started) take work. Fails at once if one of them has
        ended."""
        wanted = nodes or tuple(self.processes)

        def are_up() -> bool:
            for node in wanted:
                if not self.is_running(node):
                    code = self.processes[node].returncode if node in self.processes else None
                    said = self.log_text(node)[-3000:]
                    raise NotInTime(f"{node} ended with code {code} instead of starting: {said}")
            return self.all_take_work(*wanted)

        eventually(f"{', '.join(wanted)} take work", are_up, seconds or self.wait_s)

    def wait_idle(self, seconds: float = 0.0, *, committed: bool = False) -> dict[str, Any]:
        """Waits until no task runs or waits, except tasks in doubt that need a person. Returns the status.

        ``committed``: also until every position is committed."""
        seen: dict[str, Any] = {}

        def is_idle() -> bool:
            seen.update(self.status() or {})
            if not (seen and seen["idle"] and seen["tasks"]["suspect"] == seen["held"]):
                return False
            return not committed or all(row["committed"] == row["end"] for row in seen["partitions"])

        try:
            eventually("the cluster is idle", is_idle, seconds or self.wait_s)
        except NotInTime as error:
            raise NotInTime(f"{error}: {json.dumps(seen)}") from None
        return seen
