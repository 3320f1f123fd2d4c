"""Measures the time from submit to start on an idle cluster, and the CPU time and memory of a cluster without
work.

The cases ``paced`` and ``rest`` of the group ``live`` look alike, but measure only what other task systems have,
too: handlers on threads, and the memory of all processes together. These groups add ``kind="cpu"``, and the CPU
time and memory of each node.
"""

from __future__ import annotations

import time

from oncekeeper.chaos.bench import app as bench_app
from oncekeeper.chaos.bench.counting import starts, starts_so_far, wait_for_starts
from oncekeeper.chaos.bench.measure import BenchPlan, BenchRow, percentile, rounded, spread
from oncekeeper.chaos.bench.nodes import BenchNodes
from oncekeeper.chaos.bench.processes import ProcessMemory, cpu_s, kinds, memory
from oncekeeper.submitter import Submitter

SETTLE_S = 2.0  # how long a cluster needs after its start or its last task to come to rest
WAIT_S_MAX = 20.0


def latency(plan: BenchPlan, nodes: BenchNodes) -> list[BenchRow]:
    time.sleep(SETTLE_S)
    return [_starts_of(kind, plan) for kind in ("io", "cpu")]


def start_times(plan: BenchPlan, task: Submitter[[int, int], None]) -> tuple[list[float], list[float]]:
    """Submits single tasks steadily. Returns two lists of milliseconds: from each submit to the task's start, and
    how long each call of ``submit`` took. The first time includes ``submit`` and its fsync."""
    before = starts_so_far()
    warm = plan.latency_per_s // 4
    count = warm + int(plan.latency_s * plan.latency_per_s)
    submit_ms = []
    due = time.monotonic()
    for number in range(count):
        due += 1 / plan.latency_per_s
        time.sleep(max(0.0, due - time.monotonic()))
        sent_ns = time.monotonic_ns()
        task.submit(number, sent_ns)
        submit_ms.append((time.monotonic_ns() - sent_ns) / 1e6)
    wait_for_starts(before + count, WAIT_S_MAX)
    return [(started - sent) / 1e6 for number, sent, started in starts(before) if number >= warm], submit_ms


def _starts_of(kind: str, plan: BenchPlan) -> BenchRow:
    ms, submit_ms = start_times(plan, bench_app.start_io if kind == "io" else bench_app.start_cpu)
    p50 = percentile(ms, 0.5)
    p99 = percentile(ms, 0.99)
    return BenchRow(
        f"submit → start (kind={kind}), idle cluster, {plan.latency_per_s}/s",
        f"p50 {p50:.2f} ms, p99 {p99:.2f} ms (submit itself p50 {percentile(submit_ms, 0.5):.2f} ms)",
        {"ms": rounded(ms), **spread(ms), "submit_ms": spread(submit_ms)},
    )


def at_rest(plan: BenchPlan, nodes: BenchNodes) -> list[BenchRow]:
    """Measures CPU time and memory of all nodes, and separately of their workers."""
    time.sleep(SETTLE_S)
    roles = {row["node"]: row["role"] for row in nodes.rows()}
    parts = {name: kinds([pid]) for name, pid in nodes.pids.items()}
    before = {pid: cpu_s(pid) for part in parts.values() for pids in part.values() for pid in pids}
    began = time.monotonic()
    time.sleep(plan.rest_s)
    elapsed = time.monotonic() - began
    samples = {}
    for name, part in parts.items():
        percent = {
            kind: sum(cpu_s(pid) - before[pid] for pid in pids) / elapsed * 100 for kind, pids in part.items()
        }
        own = sum((memory(pid) for pid in part["nodes"]), ProcessMemory(0, 0))
        workers = sum((memory(pid) for pid in part["workers"]), ProcessMemory(0, 0))
        samples[name] = {
            "role": roles[name],
            "cpu_percent": {kind: round(value, 2) for kind, value in percent.items()},
            "node": own.document(),
            "workers": workers.document(),
        }
    used = {name: sum(sample["cpu_percent"].values()) for name, sample in samples.items()}
    rss = {name: sample["node"]["rss_mb"] for name, sample in samples.items()}
    shown = ", ".join(f"{used[name]:.1f} % ({samples[name]['role']})" for name in samples)
    workers_mb = max(sample["workers"]["rss_mb"] for sample in samples.values())
    return [
        BenchRow("a node at rest: CPU of a core, workers included", shown, samples),
        BenchRow(
            "a node at rest: memory",
            f"{max(rss.values()):.0f} MB RSS; its workers {workers_mb:.0f} MB more",
            {name: sample["node"] for name, sample in samples.items()},
        ),
    ]
