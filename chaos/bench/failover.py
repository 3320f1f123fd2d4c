"""Kills nodes again and again, and measures from outside how long it takes until tasks are claimed again.

Two times are measured from the leader's kill on:

- *claims*: until a task starts that was submitted after the kill. Tasks are submitted steadily, before, during and
  after the kill. Such a task was claimed after the kill, and no claim is granted without a leader.
- *command*: until one of the two other nodes gives out ids. Both are asked all the time. The first answer proves
  that a majority has stored a command.

After a follower's kill, only the tasks of its partitions wait. So the time is that of the slowest task which was
submitted right after the kill.
"""

from __future__ import annotations

import threading
import time

from oncekeeper import Client
from oncekeeper.chaos.bench import app as bench_app
from oncekeeper.chaos.bench.counting import starts, starts_so_far
from oncekeeper.chaos.bench.measure import BenchPlan, BenchRow, percentile, rounded, spread
from oncekeeper.chaos.bench.nodes import BenchNodes
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.cli.api import connect_directory
from oncekeeper.cli.output import CliError
from oncekeeper.node.cluster.config import Address

TRICKLE_S = 0.005
STEADY_S = 0.3  # how long the cluster runs undisturbed before the next kill
RECOVER_S_MAX = 30.0
WATCHED_TASKS = 40  # after a follower's kill; enough to reach each partition


class Trickle:
    """Submits tasks steadily. This also works while nodes are dead, because the client writes to the log itself."""

    def __init__(self, nodes: BenchNodes) -> None:
        self._client = Client(nodes.cluster.dir)
        # Get all ids now. Otherwise the client would later wait for ids from a dead leader.
        self._client._ids.take(60_000)
        self.next_number = 0
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="trickle")
        self._former = bench_app.app.use(self._client)

    def __enter__(self) -> Trickle:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()
        bench_app.app.use(self._former)
        self._client.close()

    def _run(self) -> None:
        due = time.monotonic()
        while True:
            due = max(due + TRICKLE_S, time.monotonic())
            if self._stop.wait(due - time.monotonic()):
                return
            bench_app.start_io.submit(self.next_number, time.monotonic_ns())
            self.next_number += 1


def failover(plan: BenchPlan, nodes: BenchNodes) -> list[BenchRow]:
    claims_s = []
    command_s = []
    takeover_s = []
    with Trickle(nodes) as trickle:
        for _ in range(plan.kills):
            leader = _steady(nodes, "leader")
            claims, command = _kill(nodes, leader)
            claims_s.append(claims)
            command_s.append(command)
            nodes.start_node(leader)
        for _ in range(plan.kills):
            follower = _steady(nodes, "follower")
            takeover_s.append(_kill_follower(nodes, follower, trickle))
            nodes.start_node(follower)
    return [
        _row("leader kill -9 → a task claimed after it starts", claims_s),
        _row("leader kill -9 → the next ledger command is accepted", command_s),
        _row("follower kill -9 → the tasks of its partitions start", takeover_s),
    ]


def _row(what: str, seconds: list[float]) -> BenchRow:
    return BenchRow(
        f"{what}, {len(seconds)} kills",
        f"p50 {percentile(seconds, 0.5):.3f} s, max {max(seconds):.3f} s",
        {"s": rounded(seconds), **spread(seconds)},
    )


def _steady(nodes: BenchNodes, role: str) -> str:
    """Waits until the cluster runs undisturbed. Returns a node with this role."""
    nodes.ready()
    time.sleep(STEADY_S)
    return str(next(row["node"] for row in nodes.rows() if row.get("role") == role))


def _kill_follower(nodes: BenchNodes, follower: str, trickle: Trickle) -> float:
    before = starts_so_far()
    killed_ns = time.monotonic_ns()
    nodes.kill(follower)
    watched = range(trickle.next_number + 1, trickle.next_number + 1 + WATCHED_TASKS)

    def last_start() -> int:
        started = {number: at_ns for number, _, at_ns in starts(before) if number in watched}
        return max(started.values()) if len(started) == len(watched) else 0

    last_ns = eventually("all tasks start after a follower's end", last_start, RECOVER_S_MAX, pause_s=0.05)
    return (last_ns - killed_ns) / 1e9


def _kill(nodes: BenchNodes, leader: str) -> tuple[float, float]:
    """Kills the leader. Returns the seconds until a claim was granted, and until a command was accepted."""
    survivors = [peer.http for name, peer in nodes.cluster.peers.items() if name != leader]
    accepted: list[float] = []
    over = threading.Event()
    go = threading.Event()
    asking = [
        threading.Thread(target=_ask_ids, args=(nodes, address, go, over, accepted)) for address in survivors
    ]
    for thread in asking:
        thread.start()
    before = starts_so_far()
    killed_ns = time.monotonic_ns()
    nodes.kill(leader)
    go.set()
    try:
        first = eventually(
            "a task is claimed after the leader's end",
            lambda: min((started for _, sent, started in starts(before) if sent > killed_ns), default=0),
            RECOVER_S_MAX,
            pause_s=0.01,
        )
        if not over.wait(RECOVER_S_MAX):
            raise CliError(f"no ledger command was accepted within {RECOVER_S_MAX:g} s of the leader's end")
    finally:
        over.set()
        for thread in asking:
            thread.join()
    return (first - killed_ns) / 1e9, min(accepted) - killed_ns / 1e9


def _ask_ids(
    nodes: BenchNodes, address: Address, go: threading.Event, over: threading.Event, accepted: list[float]
) -> None:
    api = connect_directory(nodes.cluster.dir)
    api.keep_only([address])
    list(api.ask_each("/v1/health"))  # open the connections before the kill
    go.wait()
    while not over.is_set():
        try:
            api.post("/v1/ids", {"count": 1})
        except CliError:
            time.sleep(0.005)
            continue
        accepted.append(time.monotonic())
        over.set()
