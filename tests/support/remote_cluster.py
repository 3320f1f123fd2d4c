"""Real nodes without an application, and real remote workers."""

from contextlib import contextmanager
from pathlib import Path

from oncekeeper.chaos.harness.node_processes import NodeProcesses
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.harness.worker_processes import WorkerProcesses
from oncekeeper.node.cluster.directory import create
from tests.support import remote_app
from tests.support.places import SHORT_GRACES

ROOT = Path(__file__).resolve().parents[2]
APP = "tests.support.remote_app:app"


class RemoteCluster:
    def __init__(self, nodes, workers, home):
        self.nodes, self.workers, self.home = nodes, workers, home

    def submit(self, handler, number):
        return self.nodes.client.submit(f"remote.{handler}", {"number": number}, queue=self.queue_of(handler))

    def queue_of(self, handler):
        return remote_app.app.handlers[f"remote.{handler}"].queue

    def noted(self, name, among):
        return [number for number in remote_app.noted(self.home, name) if number in among]

    def start_gated(self, numbers):
        handles = [self.submit("gated", number) for number in numbers]
        eventually("all have started", lambda: set(self.noted("starts", numbers)) == set(numbers))
        return handles

    def open(self, numbers):
        for number in numbers:
            (self.home / f"open-{number}").touch()


@contextmanager
def remote_cluster(folder, log_settings=None, **settings):
    cluster = create(
        folder / "data",
        nodes=3,
        app="",
        app_dir=folder,
        log_settings={"coordinate_only": True, **(log_settings or {})},
        settings=SHORT_GRACES | settings,
    )
    environment = {remote_app.HOME: str(folder)}
    with (
        NodeProcesses(cluster) as nodes,
        WorkerProcesses(cluster, APP, ROOT, folder / "workers", environment) as workers,
    ):
        for node in nodes.names:
            nodes.start_node(node)
        nodes.wait_up()
        yield RemoteCluster(nodes, workers, folder)
