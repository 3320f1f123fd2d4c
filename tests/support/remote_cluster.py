"""Real nodes and remote workers that run tests/support/remote_app.py, and what its files say afterwards."""

from collections import Counter, defaultdict
from contextlib import contextmanager
from typing import NamedTuple

from oncekeeper.chaos.harness.waiting import eventually
from tests.support.real_cluster import RealCluster
from tests.support.recorder import lines

APP = "tests.support.remote_app:app"
CHILDREN_FROM = 1_000_000


class Event(NamedTuple):
    kind: str
    number: int
    fence: int
    at_ns: int
    worker: str


class RemoteCluster:
    def __init__(self, nodes: RealCluster):
        self.nodes = nodes
        self.workers = nodes.workers
        self.home = nodes.home
        self.handles = {}

    def start_worker(self, name, *options, env=None, **how):
        env = {"REMOTE_WORKER": name, **(env or {})}
        self.workers.start(name, "--cpu-workers", "0", *options, env=env, **how)

    def stop_workers(self):
        try:
            assert set(self.workers.stop(*self.workers.processes)) <= {0}
        finally:
            self.workers.kill(*self.workers.processes)

    def submit(self, handler, numbers, queue="default", **more):
        """Each task has a key, so that they go to all partitions."""
        for number in numbers:
            self.handles[number] = self.nodes.client.submit(
                f"remote.{handler}", {"number": number, **more}, key=str(number), queue=queue
            )
        return [self.handles[number] for number in numbers]

    def start_gated(self, numbers, handler="gated"):
        handles = self.submit(handler, numbers)
        self.wait_for("start", numbers)
        return handles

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
        whole = lines(self.home / "events")
        return [Event(kind, int(n), int(f), int(at), by) for kind, n, f, at, by in map(str.split, whole)]

    def noted(self, kind, among):
        return sorted(each.number for each in self.events() if each.kind == kind and each.number in among)

    def effects(self, numbers):
        """Returns for each task the workers in which it has taken effect."""
        return {number: lines(self.home / f"effect-{number}") for number in numbers}

    def task(self, number):
        return self.nodes.client.request("GET", f"/v1/tasks/{self.handles[number].id}")

    def doubted(self, numbers):
        """Returns those of the tasks that were ever in doubt."""
        return [number for number in numbers if self.task(number)["events"]]

    def overlaps(self):
        """Returns what attempts have done after their check, or a later attempt, had begun."""
        by_task = defaultdict(list)
        late = []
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
def remote_cluster(folder, log_settings=None, nodes=3, coordinate_only=True, **settings):
    """Starts the nodes, and no worker."""
    with RealCluster(
        folder,
        nodes=nodes,
        app=APP,
        coordinate_only=coordinate_only,
        log_settings=log_settings,
        settings=settings,
    ) as cluster:
        cluster.up()
        cluster.stop_watching()
        yield RemoteCluster(cluster)
