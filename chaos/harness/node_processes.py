"""Runs the nodes of a cluster as child processes, for benchmarks, fault scenarios and tests.

There is no supervisor: a node that died stays dead until the caller starts it again. Each process is known by its
handle, never by a name, and the kernel kills it when our own process ends.
"""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Mapping
from contextlib import suppress

from oncekeeper.node.cluster.directory import ClusterDirectory
from oncekeeper.node.cluster.spawning import spawn_node

END_S_MAX = 60.0


class NodeProcesses:
    """Starts and stops nodes. ``environment`` is added to our own environment for each node."""

    def __init__(self, cluster: ClusterDirectory, environment: Mapping[str, str] | None = None) -> None:
        self.cluster = cluster
        self.names = tuple(cluster.peers)
        self.environment = dict(environment or {})
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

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
            with suppress(ProcessLookupError):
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

    def pid(self, node: str) -> int:
        return self.processes[node].pid

    def is_running(self, node: str) -> bool:
        return node in self.processes and self.processes[node].poll() is None

    def running(self) -> tuple[str, ...]:
        return tuple(node for node in self.names if self.is_running(node))
