"""Runs remote workers as child processes, for benchmarks, fault scenarios and tests.

They get only what a worker on another machine has: addresses, a worker's token and the authority. The kernel kills
them when the thread that has started them ends.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Self

from oncekeeper.chaos.harness.node_processes import END_S_MAX
from oncekeeper.chaos.harness.waiting import NotInTime, eventually
from oncekeeper.connection import discovery
from oncekeeper.node.cluster.directory import ClusterDirectory
from oncekeeper.node.cluster.spawning import spawn

_COMMAND = """import signal, sys
from oncekeeper.cli import main
from oncekeeper.node.cluster.spawning import die_with
die_with(int(sys.argv.pop(1)), signal.SIGKILL)
main()
"""


def child_command(*arguments: str) -> list[str]:
    """Returns the command `oncekeeper ARGUMENTS`, for a child that must not outlive this process."""
    return [sys.executable, "-P", "-c", _COMMAND, str(os.getpid()), *arguments]


def worker_environment(
    cluster: ClusterDirectory, nodes: Sequence[str] = (), token_queues: Collection[str] = ()
) -> dict[str, str]:
    """``nodes``: those whose addresses the worker gets; by default all."""
    found = discovery.find_cluster(cluster.dir)
    scheme = found.urls[0].partition("://")[0]
    return {
        discovery.CLUSTER_VARIABLE: ",".join(
            f"{scheme}://{cluster.peers[each].http}" for each in nodes or cluster.peers
        ),
        discovery.TOKEN_VARIABLE: discovery.role_token(found.token, discovery.WORKER, token_queues),
        discovery.CA_VARIABLE: found.ca,
    }


class WorkerProcesses:
    """Each worker has a name by which the caller means it, and logs to ``folder / NAME.log``."""

    def __init__(
        self,
        cluster: ClusterDirectory,
        app: str,
        app_dir: Path,
        folder: Path,
        environment: Mapping[str, str] = {},
    ) -> None:
        self.cluster = cluster
        self.app = app
        self.app_dir = app_dir
        self.folder = folder
        self.environment = dict(environment)
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        folder.mkdir(parents=True, exist_ok=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill(*self.processes)

    def start(
        self,
        name: str,
        *options: str,
        app: str = "",
        nodes: Sequence[str] = (),
        env: Mapping[str, str] = {},
        prefix: Sequence[str] = (),
    ) -> None:
        """``options`` go to ``oncekeeper worker``. ``prefix``: a command that replaces itself by the rest."""
        command = [*prefix, *child_command("worker", app or self.app)]
        environment = {"TMPDIR": str(self.folder), **worker_environment(self.cluster, nodes)}
        self.processes[name] = spawn(
            [*command, "--app-dir", str(self.app_dir), *options],
            self.folder / f"{name}.log",
            env={**environment, **self.environment, **env},
        )

    def log_text(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text("utf-8", "replace")

    def gateways(self, name: str) -> list[str]:
        """Returns the nodes to which the worker has connected, in order."""
        return re.findall(r"is connected to node ([\w-]+)", self.log_text(name))

    def wait_connected(self, *names: str) -> None:
        """Waits until these workers (by default all) have a lease. Fails at once if one of them has ended."""

        def is_connected(name: str) -> bool:
            if (code := self.processes[name].poll()) is not None:
                raise NotInTime(
                    f"{name} ended with code {code} instead of starting: {self.log_text(name)[-3000:]}"
                )
            return bool(self.gateways(name))

        for name in names or tuple(self.processes):
            eventually(f"{name} is connected", partial(is_connected, name))

    def signal(self, name: str, number: int) -> None:
        self.processes[name].send_signal(number)

    def kill(self, *names: str) -> None:
        """Sends SIGKILL, and waits until the processes are gone. Their reapers end the handlers."""
        for name in names:
            self.processes[name].kill()
        for name in names:
            self.ended(name)

    def stop(self, *names: str) -> list[int]:
        """Asks workers to drain and end. Returns their exit codes."""
        for name in names:
            self.signal(name, signal.SIGTERM)
        return [self.ended(name) for name in names]

    def ended(self, name: str) -> int:
        """Waits for the end of a worker, and returns its exit code. Raises TimeoutExpired."""
        code = self.processes[name].wait(END_S_MAX)
        del self.processes[name]
        return code
