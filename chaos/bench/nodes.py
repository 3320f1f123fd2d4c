"""The nodes that the benchmarks measure.

No supervisor runs them. A supervisor would wait longer each time before it restarts a node that was killed, and the
benchmarks would measure that pause.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import oncekeeper
from oncekeeper.chaos.harness.node_processes import NodeProcesses
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.cli.api import Api, connect_directory
from oncekeeper.cli.output import CliError
from oncekeeper.cli.starting import node_rows, output_tail, wait_ready
from oncekeeper.node.cluster.directory import ClusterDirectory, create
from oncekeeper.node.cluster.first_use import open_log

APP = "oncekeeper.chaos.bench.app:app"
READY_S_MAX = 300.0  # fifty nodes start slowly on one machine
STOP_S_MAX = 15.0
SHARED_S = 1.0
ASK_TIMES = 5


class BenchNodes(NodeProcesses):
    """Without ``app`` the nodes only coordinate."""

    def __init__(self, cluster: ClusterDirectory, app: str) -> None:
        super().__init__(cluster)
        self._app = app
        self.api: Api = connect_directory(cluster.dir)

    @property
    def pids(self) -> dict[str, int]:
        return {name: process.pid for name, process in self.processes.items()}

    def living_pids(self) -> list[int]:
        self.refuse_ends()
        return list(self.pids.values())

    def start(self) -> None:
        for name in self.names:
            self.start_node(name, {"app": self._app, "coordinate_only": "false" if self._app else "true"})

    def wait_for_work(self, is_kafka: bool) -> None:
        """Waits until every node takes its share of the tasks."""
        self.ready()
        if is_kafka:
            self.shared()

    def close(self) -> None:
        """Stops all nodes, and kills them if they take too long."""
        with suppress(subprocess.TimeoutExpired):
            self.stop(*self.processes, seconds=STOP_S_MAX)
        super().close()

    def rows(self) -> list[dict[str, Any]]:
        """Returns the status that each node reports."""
        return node_rows(self.api)

    def ready(self) -> list[dict[str, Any]]:
        return wait_ready(self.api, READY_S_MAX, self.refuse_ends)

    def refuse_ends(self) -> None:
        for name, process in self.processes.items():
            if process.poll() is not None:
                said = output_tail(self.cluster, name)
                raise CliError(f"{name} ended with {process.returncode}. It said:\n{said}")

    def settled(self) -> int:
        """Returns how many tasks the nodes have settled since they started."""
        return sum(int(row["tasks_settled"]) for row in self._reports())

    def have_read_all(self) -> bool:
        self.refuse_ends()
        return all(row["frontier"] >= row["end"] for row in self.api.get("/v1/status")["partitions"])

    def shared(self) -> None:
        """Waits until all partitions have an owner, and no more of them move."""
        seen: list[list[int]] = [[]]

        def are_shared() -> bool:
            self.refuse_ends()
            seen.append([len(row["partitions"]) for row in self._reports()])
            return seen[-1] == seen[-2] and max(seen[-1]) - min(seen[-1]) <= 1 and sum(seen[-1]) > 0

        eventually("the nodes have shared out their partitions", are_shared, READY_S_MAX, SHARED_S)

    def _reports(self) -> list[dict[str, Any]]:
        """Returns the report of every node. Asks a node again if it is too busy to answer at once."""
        for _ in range(ASK_TIMES):
            answers = list(self.api.ask_each("/v1/status?local=1"))
            if not (silent := [address for address, row in answers if row is None]):
                return [row for _, row in answers if row is not None]
            self.refuse_ends()
        raise CliError(f"the node at {silent[0]} does not answer")


def new_cluster(home: Path, log_settings: Mapping[str, object], count: int, voters: int) -> ClusterDirectory:
    root = Path(oncekeeper.__file__).resolve().parents[1]
    cluster = create(home, nodes=count, voters=voters, app=APP, app_dir=root, log_settings=log_settings)
    open_log(cluster)
    return cluster


@contextmanager
def running_nodes(cluster: ClusterDirectory, is_kafka: bool, app: str = APP) -> Iterator[BenchNodes]:
    with BenchNodes(cluster, app) as nodes:
        nodes.start()
        nodes.wait_for_work(is_kafka)
        yield nodes
