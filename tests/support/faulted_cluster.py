"""Real nodes and remote workers that run tests/support/faulted_app.py, and what its files say afterwards."""

from collections import Counter, defaultdict
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from oncekeeper.chaos.harness.node_processes import NodeProcesses
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.harness.worker_processes import WorkerProcesses
from oncekeeper.node.cluster.directory import create
from tests.support.places import SHORT_GRACES

ROOT = Path(__file__).resolve().parents[2]
APP = "tests.support.faulted_app:app"
CHILDREN_FROM = 1_000_000


class Event(NamedTuple):
    kind: str
    number: int
    fence: int
    at_ns: int
    worker: str


class FaultedCluster:
    def __init__(self, nodes, workers, home):
        self.nodes, self.workers, self.home = nodes, workers, home
        self.handles = {}

    def start_worker(self, name, *options, env=None, **how):
        env = {"FAULTED_WORKER": name, **(env or {})}
        self.workers.start(name, "--cpu-workers", "0", *options, env=env, **how)

    def start_nodes(self, *names, **settings):
        for name in names or self.nodes.names:
            self.nodes.start_node(name, settings)
        self.nodes.wait_up()

    def submit(self, handler, numbers, queue="default", **more):
        """Each task has a key, so that they go to all partitions."""
        for number in numbers:
            self.handles[number] = self.nodes.client.submit(
                f"faulted.{handler}", {"number": number, **more}, key=str(number), queue=queue
            )

    def start_gated(self, numbers, handler="gated"):
        self.submit(handler, numbers)
        self.wait_for("start", numbers)

    def open(self, numbers):
        for number in numbers:
            (self.home / f"open-{number}").touch()

    def wait_for(self, kind, numbers, times=1):
        eventually(
            f"each of {numbers} has noted {kind!r} {times} times",
            lambda: Counter(list(numbers) * times) <= Counter(self.noted(kind, numbers)),
        )

    def wait_logged(self, worker, words):
        eventually(f"{worker} says {words!r}", lambda: words in self.workers.log_text(worker))

    def events(self):
        lines = (self.home / "events").read_text().split("\n")[:-1]
        return [Event(kind, int(n), int(f), int(at), by) for kind, n, f, at, by in map(str.split, lines)]

    def noted(self, kind, among):
        return sorted(each.number for each in self.events() if each.kind == kind and each.number in among)

    def effects(self, numbers):
        """Returns for each task the workers in which it has taken effect."""
        files = {number: self.home / "effects" / str(number) for number in numbers}
        return {number: file.read_text().split() if file.exists() else [] for number, file in files.items()}

    def task(self, number):
        return self.nodes.client.request("GET", f"/v1/tasks/{self.handles[number].id}")

    def doubted(self, numbers):
        """Returns those of the tasks that were ever in doubt."""
        return [number for number in numbers if self.task(number)["events"]]

    def overlaps(self):
        """Returns what attempts have done after their check, or a later attempt, had begun."""
        by_task, late = defaultdict(list), []
        for event in self.events():
            by_task[event.number] += [event] if event.kind != "tick" else []
        for events in by_task.values():
            over = -1  # the attempts up to this fence
            for event in sorted(events, key=lambda each: each.at_ns):
                late += [event] if event.kind != "check" and event.fence <= over else []
                over = max(over, event.fence - (event.kind != "check"))
        return late

    def all_once(self, numbers):
        """Waits for the end of the tasks, and fails unless each has taken effect once."""
        eventually("all have taken effect", lambda: all(self.effects(numbers).values()))
        self.nodes.wait_idle()
        assert {number: by for number, by in self.effects(numbers).items() if len(by) != 1} == {}
        assert self.overlaps() == []


@contextmanager
def faulted_cluster(folder, app="", log_settings=None, nodes=3, **settings):
    """Starts nothing. Without ``app`` the nodes only coordinate."""
    (folder / "effects").mkdir()
    (folder / "events").touch()
    shared = {"coordinate_only": not app, **(log_settings or {})}
    cluster = create(
        folder / "data",
        nodes=nodes,
        app=app,
        app_dir=ROOT,
        log_settings=shared,
        settings=SHORT_GRACES | settings,
    )
    environment = {"FAULTED_HOME": str(folder)}
    with (
        NodeProcesses(cluster, environment) as processes,
        WorkerProcesses(cluster, APP, ROOT, folder / "workers", environment) as workers,
    ):
        yield FaultedCluster(processes, workers, folder)
