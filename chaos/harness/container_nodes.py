"""Lets scenarios and tests treat containers as they treat nodes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from oncekeeper.chaos.harness.container_processes import ContainerProcesses
from oncekeeper.chaos.harness.node_processes import NodeProcesses
from oncekeeper.client import Client
from oncekeeper.connection.api_client import NoReply
from oncekeeper.diskless.client import DatabaseClient


class ContainerNodes(NodeProcesses):
    """There is no data directory, and so no ``cluster``. Each start of n1, n2 or n3 is a new container, which has
    another name in the cluster."""

    def __init__(self, containers: ContainerProcesses, settings: Mapping[str, object]) -> None:
        self.containers = containers
        self._settings = settings
        self.names = ("n1", "n2", "n3")
        self.environment = containers.environment
        self.processes = containers.processes
        self.api = DatabaseClient(containers.url)
        self._client = None

    def close(self) -> None:
        super().close()
        self.api.close()

    def start_node(
        self, node: str, settings: Mapping[str, object] | None = None, env: Mapping[str, str] | None = None
    ) -> None:
        self.containers.start(node, settings={**self._settings, **(settings or {})}, env=env or {})

    def kill(self, *nodes: str) -> None:
        self.containers.kill(*nodes)

    def log_text(self, node: str) -> str:
        return (self.containers.folder / f"{node}.log").read_text("utf-8", "replace")

    @property
    def client(self) -> Client:
        if self._client is None:
            self._client = Client(self.containers.url)
        return self._client

    def _ask(
        self, node: str, method: str, path: str, body: bytes | None, seconds: float
    ) -> tuple[int, dict[str, Any]]:
        if not (name := self.containers.node_of(node)):
            return 0, {}
        try:
            reply = self.api.ask_one(name, method, path, body, timeout_s=seconds, connect_s=seconds)
            return reply.status, reply.document()
        except NoReply, ValueError:
            return 0, {}
