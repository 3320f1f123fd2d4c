"""A cluster under test that has nothing but PostgreSQL: three containers, and a server of their own."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import psycopg

from oncekeeper.chaos.harness.container_nodes import ContainerNodes
from oncekeeper.chaos.harness.container_processes import ContainerProcesses
from oncekeeper.chaos.harness.nodes import Nodes, Target, settings_with
from oncekeeper.chaos.harness.postgres_server import PostgresServer, find_pgbouncer, find_postgres, pooled
from oncekeeper.chaos.harness.set_ups import SetUp
from oncekeeper.chaos.recording import events as h
from oncekeeper.chaos.strike_and_heal import Fault
from oncekeeper.diskless.schema import open_cluster
from oncekeeper.node.cluster.config import NodeConfig
from oncekeeper.node.diskless.config import in_cluster, own_config

GUEST = "CREATE ROLE guest LOGIN CONNECTION LIMIT 20; CREATE SCHEMA oncekeeper AUTHORIZATION guest"


class Containers(ContainerNodes, Nodes):
    """It has no ``links``."""

    _poll_s = 0.5  # each question is a load for the database

    def __init__(
        self, folder: Path, server: PostgresServer, url: str, target: Target, settings: Mapping[str, object]
    ) -> None:
        app, environment = self._prepare(folder, target)
        containers = ContainerProcesses(url, app, target.app_dir, folder / "containers", environment)
        ContainerNodes.__init__(self, containers, settings_with(settings))
        self.server = server

    def witness_path(self, node: str) -> Path:
        return self.folder / f"{node}.witness.jsonl"

    def config(self) -> NodeConfig:
        """Its log is opened as the server's owner, because the containers may use up a limited role's
        connections."""
        own = own_config(self._settings, self.folder)
        return in_cluster(own, open_cluster(self.server.url, create=False))

    def positions(self) -> list[tuple[int, int]]:
        try:
            with psycopg.connect(self.server.url, autocommit=True) as admin:
                return admin.execute("SELECT partition, committed FROM oncekeeper.partitions").fetchall()
        except psycopg.Error:
            return []  # the server is down, or there are no tables yet

    def asleep(self, node: str) -> Fault:
        """Suspends all processes of a container."""
        containers = self.containers
        return Fault(h.ASLEEP, (node,), lambda: containers.pause(node), lambda: containers.resume(node))

    def database_down(self, *, has_crashed: bool) -> Fault:
        if has_crashed:
            return Fault("PostgreSQL crashed", (), self.server.kill, self.server.start)
        return Fault("PostgreSQL stopped", (), self.server.stop, self.server.start)


@contextmanager
def containers_on(
    set_up: SetUp, folder: Path, target: Target, settings: Mapping[str, object]
) -> Iterator[Containers]:
    """Starts the database, but no container. Raises NoProgram."""
    with ExitStack() as stack:
        server = PostgresServer(find_postgres())
        stack.callback(server.remove)
        server.start()
        user = "postgres"
        port = server.port
        if set_up is SetUp.LIMITED:
            with psycopg.connect(server.url) as admin:
                admin.execute(GUEST)
            user = "guest"
        if set_up is SetUp.PGBOUNCER:
            port = stack.enter_context(pooled(find_pgbouncer(), port, folder))
        url = f"postgres://{user}@127.0.0.1:{port}/postgres"
        yield stack.enter_context(closing(Containers(folder, server, url, target, settings)))
