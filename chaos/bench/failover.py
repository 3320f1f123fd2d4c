"""Kills the leader again and again, and measures from outside how long it takes until tasks are claimed again.

Two times are measured from the kill on:

- *claims*: until a task starts that was submitted after the kill. Tasks are submitted steadily, before, during and
  after the kill. Such a task was claimed after the kill, and no claim is granted without a leader.
- *command*: until one of the two other nodes gives out ids. Both are asked all the time. The first answer proves
  that a majority has stored a command.
"""

from __future__ import annotations

import threading
import time
from itertools import count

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


class Trickle:
    """Submits tasks steadily. This also works while nodes are dead, because the client writes to the log itself."""

    def __init__(self, nodes: BenchNodes) -> None:
        self._client = Client(nodes.cluster.dir)
        # Get all ids now. Otherwise the client would later wait for ids from a dead leader.
        self._client._ids.take(60_000)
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
        for number in count():
            due = max(due + TRICKLE_S, time.monotonic())
            if self._stop.wait(due - time.monotonic()):
                return
            bench_app.start_io.submit(number, time.monotonic_ns())


def failover(plan: BenchPlan, nodes: BenchNodes) -> list[BenchRow]:
    claims_s, command_s = [], []
    with Trickle(nodes):
        for _ in range(plan.kills):
            nodes.ready()
            time.sleep(STEADY_S)
            leader = next(row["node"] for row in nodes.rows() if row.get("role") == "leader")
            claims, command = _kill(nodes, leader)
            claims_s.append(claims)
            command_s.append(command)
            nodes.start_node(leader)
    p50, worst = percentile(claims_s, 0.5), max(claims_s)
    return [
        BenchRow(
            f"leader kill -9 → a task claimed after it starts, {plan.kills} kills",
            f"p50 {p50:.3f} s, max {worst:.3f} s",
            {"s": rounded(claims_s), **spread(claims_s)},
        ),
        BenchRow(
            f"leader kill -9 → the next ledger command is accepted, {plan.kills} kills",
            f"p50 {percentile(command_s, 0.5):.3f} s, max {max(command_s):.3f} s",
            {"s": rounded(command_s), **spread(command_s)},
        ),
    ]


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
