"""Measures a node after a year of life: the memory for its start, and the longest turn of its event loop.

A turn is measured from outside. The bench asks the node for its health again and again, and notes how much
processor time the node has used from one answer to the next. That covers a few turns, so it is an upper bound.
Meanwhile tasks run and expire, people look at the cluster, the ledger forgets old tasks, and snapshots are written.
"""

from __future__ import annotations

import itertools
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from oncekeeper import Client
from oncekeeper.chaos.bench import app as bench_app
from oncekeeper.chaos.bench.measure import BenchPlan, BenchRow, spread
from oncekeeper.chaos.bench.nodes import APP, BenchNodes, new_cluster, running_nodes
from oncekeeper.chaos.bench.processes import MB, exact_cpu_ms, memory, peak_rss
from oncekeeper.chaos.harness.aging import Age, age_cluster
from oncekeeper.cli.api import connect_directory

SNAPSHOTS = 3
ENTRIES = 300  # between two snapshots
TASKS_AT_ONCE = 50
LOOKS = "/v1/attention", "/v1/snapshot", "/v1/status", "/v1/tasks?state=dead", "/v1/tasks?state=cancelled"


def aged(plan: BenchPlan) -> list[BenchRow]:
    cluster = new_cluster(plan.home / "aged", {"log": "embedded"}, 1, 1)
    with running_nodes(cluster, is_kafka=False):
        pass
    age = Age(plan.keyed_ids, plan.keyed_ids // 5, dead_a_day=max(1, plan.keyed_ids // 100_000))
    age_cluster(cluster, age)
    with BenchNodes(cluster, APP) as nodes:
        return measure(nodes, f"{age.keys:,} keys and {age.failed:,} failed tasks")


def measure(nodes: BenchNodes, what: str) -> list[BenchRow]:
    (node,) = nodes.names
    nodes.start_node(node, {"journal_entries_max": ENTRIES})
    nodes.ready()
    pid = nodes.pid(node)
    snapshot = nodes.cluster.node_dir(node) / "raft/snapshots/snapshot"
    running_mb = memory(pid).rss / MB
    start_mb = peak_rss(pid) / MB
    start_s = exact_cpu_ms(pid)[1] / 1000
    used = [exact_cpu_ms(pid)]
    with ThreadPoolExecutor(1) as pool:
        working = pool.submit(_work, nodes.cluster.dir, snapshot)
        while not working.done():
            nodes.api.get("/v1/health")
            used.append(exact_cpu_ms(pid))
        working.result()
    loop, whole = (spread([b - a for a, b in itertools.pairwise(each)]) for each in zip(*used, strict=True))
    sizes = {"snapshot_mb": snapshot.stat().st_size / MB, "peak_mb": peak_rss(pid) / MB}
    return [
        BenchRow(
            f"start of a node with {what}",
            f"at most {start_mb:.0f} MB, then {running_mb:.0f} MB; {start_s:.1f} s of processor time",
            {"start_mb": start_mb, "running_mb": running_mb, "cpu_s": start_s},
        ),
        BenchRow(
            f"longest turn of its event loop, during {SNAPSHOTS} snapshots",
            f"{loop['max']:.0f} ms of processor time; {whole['max']:.0f} ms with the other threads",
            {"loop_ms": loop, "process_ms": whole, "answers": len(used) - 1, **sizes},
        ),
    ]


def _work(directory: Path, snapshot: Path) -> None:
    """Uses the cluster until it has written SNAPSHOTS snapshots."""
    api = connect_directory(directory)
    seen = {snapshot.stat().st_mtime_ns}
    numbers = itertools.count()
    looks = itertools.cycle(LOOKS)
    with Client(directory) as client:
        bench_app.app.use(client)
        while len(seen) <= SNAPSHOTS:
            for task in (bench_app.nothing, bench_app.expiring):
                keys = [str(next(numbers)) for _ in range(TASKS_AT_ONCE)]
                task.submit_many([()] * TASKS_AT_ONCE, keys=keys)
            api.get(next(looks))
            seen.add(snapshot.stat().st_mtime_ns)
            time.sleep(0.05)
