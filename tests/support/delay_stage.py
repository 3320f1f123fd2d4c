"""A real cluster with delayed tasks, whose nodes' wall clocks can be bent and whose Raft links can be cut.

When each task began is known by a clock that nobody bends, and what each node's wall clock showed at any moment
is known too, because it was told here. So "never early by the nodes' clocks" is arithmetic.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

import msgspec

from oncekeeper.chaos.harness.network_faults import NetworkFaults
from oncekeeper.chaos.harness.shim import Shim
from oncekeeper.chaos.harness.toxiproxy import Toxiproxy
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.strike_and_heal import Fault
from oncekeeper.connection.api_client import ApiClient, NoReply, Reply
from oncekeeper.connection.discovery import tls_context
from oncekeeper.dedup.ids import Ids, TaskId, id_text, parse_id
from oncekeeper.message.envelope import time_text
from tests.support.programs import tool
from tests.support.real_cluster import RealCluster
from tests.support.stamps import Stamp, boot_ns, read_stamps
from tests.support.watched_schedule import Watched, wall_ms

HOUR_MS = 3_600_000
FAR_MS = HOUR_MS // 2
"""Later than any test takes: what is due then falls due when the clocks are set (``Stage.fall_due``)."""
FOREVER = 1 << 63
APP = "tests.support.stamped_app:app"
DUE_TASKS = int(os.environ.get("ONCE_TEST_DUE_TASKS", "2000"))
"""Pending when something happens. 100,000 take a while."""


def _wall_at_boot_ns() -> int:
    return time.time_ns() - boot_ns()


@dataclass(frozen=True)
class Wait:
    """What a task waits for: what a clock showed before it was told does not count."""

    due_ms: int
    told_ns: int


class Stage:
    def __init__(self, cluster: RealCluster, folder: Path, proxies: Toxiproxy) -> None:
        self.cluster = cluster
        self.links = NetworkFaults(cluster.cluster, proxies)
        self._shims = {node: Shim(folder, node) for node in cluster.nodes}
        # Of each node its wall clock's offsets: from when (at the earliest), until when (at the latest), and ms.
        self._clocks: dict[str, list[tuple[int, int, int]]] = {n: [(0, FOREVER, 0)] for n in cluster.nodes}
        self._node_of: dict[int, str] = {}
        self._base_ns = _wall_at_boot_ns()
        self.dues: dict[TaskId, Wait] = {}

    def start(self, *nodes: str, crash_at: str = "") -> None:
        for node in nodes or self.cluster.nodes:
            self.cluster.start(node, crash_at=crash_at, env=self._shims[node].environment)
            self._node_of[self.cluster.pid(node)] = node

    def restart(self, *nodes: str) -> None:
        self.cluster.kill(*nodes)
        self.start(*nodes)

    # --- clocks ---------------------------------------------------------------------------------------------

    def bend(self, offsets_ms: Mapping[str, int]) -> None:
        """From now on these nodes' wall clocks are off by so much."""
        for node, offset_ms in offsets_ms.items():
            clocks = self._clocks[node]
            before_ns = boot_ns()
            self._shims[node].tell(wall_ns=offset_ms * 1_000_000)
            from_ns, _, former_ms = clocks.pop()
            clocks += [(from_ns, boot_ns(), former_ms), (before_ns, FOREVER, offset_ms)]

    def bend_all(self, offset_ms: int) -> None:
        self.bend(dict.fromkeys(self.cluster.nodes, offset_ms))

    def fall_due(self, due_ms: int, in_ms: int = 0) -> None:
        """Set all clocks so that this time comes so soon. It takes no longer to come on a slow machine."""
        self.bend_all(due_ms - in_ms - wall_ms())

    def clock_ms(self, node: str) -> int:
        return wall_ms() + self._clocks[node][-1][2]

    def showed(self, node: str, due_ms: int, since_ns: int) -> int:
        """The first moment (of ``boot_ns``) at which this node's wall clock showed that time, or a later one."""
        # The machine's own clock may be disciplined meanwhile.
        base_ns = max(self._base_ns, _wall_at_boot_ns())
        for from_ns, until_ns, offset_ms in self._clocks[node]:
            seen_ns = max(from_ns, since_ns, (due_ms - offset_ms) * 1_000_000 - base_ns)
            if seen_ns < until_ns:
                return seen_ns
        return FOREVER

    def showed_anywhere(self, due_ms: int, since_ns: int) -> int:
        return min(self.showed(node, due_ms, since_ns) for node in self.cluster.nodes)

    # --- tasks ----------------------------------------------------------------------------------------------

    def submit(self, count: int, due_ms: int, then: str = "") -> Ids:
        at_ns = boot_ns()
        bodies = [json.dumps({"name": self.cluster.name()}).encode() for _ in range(count)]
        ids = self.cluster.client.send("real.stamp", bodies, due_ms=due_ms, then=then)
        self._told(ids, Wait(due_ms, at_ns))
        return ids

    def submit_one(self, due_ms: int) -> TaskId:
        (task_id,) = self.submit(1, due_ms)
        return task_id

    def submit_to(self, node: str, count: int, due_ms: int) -> list[TaskId]:
        """By this node, and as of its wall clock."""
        at_ns = boot_ns()
        due = time_text(due_ms)
        tasks = [
            {"handler": "real.stamp", "body": {"name": self.cluster.name()}, "due": due} for _ in range(count)
        ]
        ids = [parse_id(each) for each in self.cluster.api(node).post("/v1/tasks", {"tasks": tasks})["ids"]]
        self._told(ids, Wait(due_ms, at_ns))
        return ids

    def _told(self, ids: Iterable[TaskId], wait: Wait) -> None:
        ids = list(ids)
        self.cluster.acknowledged(ids, "stamp")
        self.dues |= dict.fromkeys(ids, wait)

    def wait_kept(self, tasks: int) -> dict[str, int]:
        """Waits until so many tasks wait in the store, nothing is on its way there, and no partition is about to
        move. Returns how many wait for each node.

        A node takes work before it has its share of the partitions. On Kafka that comes seconds later."""

        def kept() -> dict[str, int] | None:
            status = self.cluster.status()
            if status is None or status["tasks"]["delayed"] != tasks:
                return None
            rows = status["partitions"]
            if any(row["committed"] != row["end"] or not row["owner"] for row in rows):
                return None
            shares = {node: [row for row in rows if row["owner"] == node] for node in self.cluster.nodes}
            if max(map(len, shares.values())) - min(map(len, shares.values())) > 1:
                return None
            return {node: sum(row["delayed"] for row in share) for node, share in shares.items()}

        return eventually(f"{tasks} are kept, and the nodes share the partitions evenly", kept)

    def post(self, node: str, path: str, body: object) -> Reply:
        """This one node's answer."""
        cluster = self.cluster.client.cluster
        address = str(self.cluster.cluster.peers[node].http)
        with closing(ApiClient([address], cluster.token, tls_context(cluster.ca))) as nodes:
            return nodes.ask_one(address, "POST", path, msgspec.json.encode(body), timeout_s=30, connect_s=30)

    def reschedule(self, task_id: TaskId, due_ms: int, node: str) -> int | None:
        """What this one node answered; None: it died. Where nobody knows, either time may be the task's."""
        known = self.dues[task_id]
        at_ns = boot_ns()
        path = f"/v1/tasks/{id_text(task_id)}/reschedule"
        try:
            status = self.post(node, path, {"due": time_text(due_ms)}).status
        except NoReply:
            status = None
        if status == 200:
            self.dues[task_id] = Wait(due_ms, at_ns)
        elif status not in (404, 409):
            self.dues[task_id] = Wait(min(known.due_ms, due_ms), known.told_ns)
        return status

    # --- what became of them ----------------------------------------------------------------------------------

    def stamps(self) -> list[Stamp]:
        return read_stamps(self.cluster.home)

    def started(self, ids: Iterable[TaskId]) -> dict[TaskId, list[Stamp]]:
        wanted: dict[str, TaskId] = {id_text(each): each for each in ids}
        found: dict[TaskId, list[Stamp]] = {each: [] for each in wanted.values()}
        for each in self.stamps():
            if each.id in wanted:
                found[wanted[each.id]].append(each)
        return found

    def count(self, ids: Iterable[TaskId]) -> int:
        """How many of them have begun."""
        return sum(bool(stamps) for stamps in self.started(ids).values())

    def wait_started(self, ids: Sequence[TaskId] | Ids) -> None:
        eventually(f"all {len(ids)} begin", lambda: self.count(ids) == len(ids))

    def node_of(self, stamp: Stamp) -> str:
        return self._node_of[stamp.node_pid]

    def early(self) -> list[str]:
        """Whatever began before any node's clock showed that it was due. The owner of a partition decides that, and
        may then lend the task to a node whose clock is behind."""
        found = []
        for task_id, stamps in self.started(self.dues).items():
            wait = self.dues[task_id]
            from_ns = self.showed_anywhere(wait.due_ms, wait.told_ns)
            found += [
                f"{task_id} on {self.node_of(each)}: {(from_ns - each.boot_ns) / 1e6:.1f} ms early"
                for each in stamps
                if each.boot_ns < from_ns
            ]
        return found

    def early_firings(self, watched: Watched) -> list[str]:
        """Whatever a schedule fired before any node's clock showed its time."""
        times = watched.times()
        return [
            f"{watched.name} for {times[each.id]}"
            for each in self.stamps()
            if each.id in times and each.boot_ns < self.showed_anywhere(times[each.id], watched.put_ns)
        ]

    def late_ms(self, ids: Iterable[TaskId]) -> list[float]:
        """How long each began after the first clock showed its time, ascending."""
        return sorted(
            (stamps[0].boot_ns - self.showed_anywhere(wait.due_ms, wait.told_ns)) / 1e6
            for task_id, stamps in self.started(ids).items()
            if stamps and (wait := self.dues[task_id])
        )

    def check(self) -> None:
        """All that was submitted is done, the whole history is right, nothing was early. Clocks are set right."""
        self.bend_all(0)
        self.cluster.check()
        early = self.early()
        assert not early, early[:10]

    # --- links ----------------------------------------------------------------------------------------------

    def cut_off(self, node: str) -> Fault:
        others = [each for each in self.cluster.nodes if each != node]
        return self.links.cut(f"{node} cut off", [(node, each) for each in others])


def proxies(folder: Path) -> closing[Toxiproxy]:
    return closing(Toxiproxy(Path(tool("get-toxiproxy")), folder / "toxiproxy.log"))


@contextmanager
def staged(cluster: RealCluster, folder: Path) -> Iterator[Stage]:
    """All nodes run, and take work."""
    with proxies(folder) as server, cluster:
        stage = Stage(cluster, folder, server)
        stage.start()
        cluster.wait_up()
        yield stage
