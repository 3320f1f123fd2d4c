"""Measures what a task costs: processor time, disk and network. docs/operate/sizing.md says how to choose machines
from these figures."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from pathlib import Path

from oncekeeper.chaos.bench import app as bench_app
from oncekeeper.chaos.bench.latency import start_times
from oncekeeper.chaos.bench.measure import BenchPlan, BenchRow
from oncekeeper.chaos.bench.nodes import BenchNodes
from oncekeeper.chaos.bench.processes import cpu_by_kind, kinds
from oncekeeper.chaos.bench.throughput import Throughput

SINGLE_PER_S = 25
"""This rate is so low that no two tasks share a round of Raft, even on a busy machine."""
SINGLE_S = 8.0


def size(plan: BenchPlan, nodes: BenchNodes) -> list[BenchRow]:
    runs = Throughput(nodes)
    runs.run(bench_app.rerun, max(1, plan.tasks // 10))  # warm up
    return [
        _singles(plan, nodes, SINGLE_PER_S, SINGLE_S, f"{SINGLE_PER_S}/s"),
        _singles(plan, nodes, 1000, SINGLE_S / 8, "as fast as one program can"),
        _cost(
            "tasks that are submitted in batches, as fast as possible",
            nodes,
            plan.tasks,
            lambda: runs.run(bench_app.rerun, plan.tasks),
        ),
    ]


def _singles(plan: BenchPlan, nodes: BenchNodes, per_s: int, seconds: float, how: str) -> BenchRow:
    single = BenchPlan(plan.home, latency_s=seconds, latency_per_s=per_s)
    tasks = int(seconds * per_s) + per_s // 4
    what = f"tasks that are submitted one by one, {how}"
    return _cost(what, nodes, tasks, lambda: start_times(single, bench_app.start_io))


def _cost(what: str, nodes: BenchNodes, tasks: int, run: Callable[[], object]) -> BenchRow:
    pids = list(nodes.pids.values())
    cpu = cpu_by_kind(pids)
    disk = _written(pids)
    network = _loopback()
    began = time.monotonic()
    run()
    elapsed = time.monotonic() - began
    used = {kind: (value - cpu[kind]) * 1e6 / tasks for kind, value in cpu_by_kind(pids).items()}
    disk_bytes = (_written(pids) - disk) / tasks
    network_bytes = (_loopback() - network) / tasks
    return BenchRow(
        f"{what}, {len(pids)} nodes",
        f"for each task {sum(used.values()):,.0f} µs of processor time (nodes {used['nodes']:,.0f}, workers "
        f"{used['workers']:,.0f}, client {used['client']:,.0f}), {disk_bytes:,.0f} bytes to disks, "
        f"{network_bytes:,.0f} over the network; {tasks / elapsed:,.0f} tasks/s",
        {
            "tasks": tasks,
            "cpu_us": used,
            "disk_bytes": disk_bytes,
            "network_bytes": network_bytes,
            "s": elapsed,
        },
    )


def _written(node_pids: list[int]) -> int:
    """Returns the bytes that the nodes, their workers and this process have written to disks."""
    total = 0
    for pid in (os.getpid(), *(pid for found in kinds(node_pids).values() for pid in found)):
        fields = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
        total += int(fields["write_bytes"])
    return total


def _loopback() -> int:
    """Returns the bytes that were sent over the loopback interface, by all programs of the machine."""
    for line in Path("/proc/net/dev").read_text().splitlines():
        name, _, numbers = line.partition(":")
        if name.strip() == "lo":
            return int(numbers.split()[8])
    return 0
