"""Three containers without disks. Each that ends is replaced by a new one."""

from __future__ import annotations

import itertools
import time
from collections.abc import Mapping
from pathlib import Path

from oncekeeper.chaos.harness.container_nodes import ContainerNodes
from oncekeeper.chaos.harness.container_processes import ContainerProcesses
from oncekeeper.connection.discovery import http_token
from oncekeeper.console.node_client import ContainerClient, NodeClient
from oncekeeper.diskless.schema import open_cluster
from tests.applications.cluster import PARTITIONS, SETTINGS, Cluster, NoAnswer
from tests.applications.plan import World
from tests.applications.witness import WORKER_VARIABLE
from tests.support.places import SHORT_GRACES

# The partitions of a killed container wait until its session has lapsed.
OWN_SETTINGS = SETTINGS | SHORT_GRACES | {"session_timeout_ms": 10_000, "drain_ms_max": 3_600_000}


class ContainerCluster(ContainerNodes, Cluster):
    def __init__(self, folder: Path, module: str, url: str, world: World) -> None:
        identity = open_cluster(url, create=True, partitions=PARTITIONS)
        containers = ContainerProcesses(url, f"{module}:app", folder, folder / "containers")
        ContainerNodes.__init__(self, containers, OWN_SETTINGS)
        self.name = url
        self.token = http_token(identity.secret)
        self._api = self.api
        self._numbers = itertools.count(1)
        self._prepare(folder, world)

    def address_of(self, node: str) -> str:
        return self.containers.node_of(node)

    def console_client(self) -> NodeClient:
        return ContainerClient(self.name)

    def start_node(
        self, node: str, settings: Mapping[str, object] | None = None, env: Mapping[str, str] | None = None
    ) -> None:
        self.holders[node] = f"{node}.{next(self._numbers)}"
        super().start_node(node, settings, {**(env or {}), WORKER_VARIABLE: self.holders[node]})

    def strike(self, node: str, fault: str) -> None:
        node = node.partition(".")[0]
        if fault != "stop":
            self.lost_workers.setdefault(self.holders[node], time.time())
        super().strike(node, fault)

    def kill(self, *nodes: str) -> None:
        for node, code in zip(nodes, self.containers.kill(*nodes), strict=True):
            if code:
                self.lost_workers.setdefault(self.holders[node], time.time())

    def is_whole(self) -> bool:
        """Not before the sessions of killed containers have ended, and their tasks are in doubt."""
        try:
            status = self.request("GET", "/v1/status")
        except NoAnswer:
            return False
        return not (status["unreachable"] or status["absent"]) and super().is_whole()
