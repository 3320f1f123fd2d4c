"""The group ``workers`` of the bench. Its workers are real processes on this machine, with TLS and all defaults
but ``--threads``. The nodes only coordinate, except where remote workers are compared with their own."""

from __future__ import annotations

import dataclasses
import os
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from oncekeeper.chaos.bench import app as nodes_app
from oncekeeper.chaos.bench.counting import starts, starts_so_far, wait_for_starts
from oncekeeper.chaos.bench.latency import WAIT_S_MAX, start_times
from oncekeeper.chaos.bench.measure import BenchPlan, BenchRow, median, rounded, spread
from oncekeeper.chaos.bench.nodes import APP as NODES_APP
from oncekeeper.chaos.bench.nodes import READY_S_MAX, BenchNodes, running_nodes
from oncekeeper.chaos.bench.processes import MB, ProcessMemory, memory, memory_alone
from oncekeeper.chaos.bench.throughput import Throughput
from oncekeeper.chaos.bench.workers import stand_ins
from oncekeeper.chaos.bench.workers.app import app, remote_no_op, remote_start
from oncekeeper.chaos.bench.workers.load import (
    THREADS,
    idle_cost,
    resting_percent,
    starting,
    waiting_tasks,
)
from oncekeeper.chaos.harness.process_trees import family
from oncekeeper.chaos.harness.waiting import NotInTime, eventually
from oncekeeper.chaos.harness.worker_processes import WorkerProcesses, worker_environment
from oncekeeper.cli.output import CliError
from oncekeeper.node.cluster.cores import usable_cores
from oncekeeper.node.cluster.directory import ClusterDirectory
from oncekeeper.node.cluster.spawning import spawn

APP = "oncekeeper.chaos.bench.workers.app:app"
STEPS = (100, 30, 10, 1)
OPTIONS = ("--threads", str(THREADS))
TURN_S = 1.0


def remote_workers(plan: BenchPlan, cluster: ClusterDirectory) -> Iterator[BenchRow]:
    if plan.workers:  # first, while nothing has kept the machine busy
        with _running(plan, cluster, NODES_APP) as (nodes, workers):
            yield _latency(plan, nodes, workers)
    with _running(plan, cluster, "") as (nodes, workers):
        alone = resting_percent(plan, nodes)
        if plan.workers:
            yield from _one_worker(plan, workers)
            yield from _many_workers(plan, nodes, workers, alone)
        if plan.stand_ins:
            yield from _stand_ins(plan, nodes, alone)


@contextmanager
def _running(
    plan: BenchPlan, cluster: ClusterDirectory, nodes_run: str
) -> Iterator[tuple[BenchNodes, WorkerProcesses]]:
    with (
        running_nodes(cluster, plan.is_kafka, nodes_run) as nodes,
        WorkerProcesses(cluster, APP, plan.home, plan.home / "workers") as workers,
    ):
        for each in (app, nodes_app.app):
            each.use(nodes.client)
        yield nodes, workers


def _one_worker(plan: BenchPlan, workers: WorkerProcesses) -> Iterator[BenchRow]:
    # The nodes must know the handlers before the first task comes. This start also fills Python's cache of modules.
    workers.start("first", *OPTIONS)
    workers.wait_connected()
    took_s = []
    for number in range(plan.rounds):
        workers.stop(*workers.processes)
        skipped = starts_so_far()
        remote_start.submit(number, 0)
        began_ns = time.monotonic_ns()
        workers.start(f"one-{number}", *OPTIONS)
        wait_for_starts(skipped + 1, WAIT_S_MAX)
        took_s.append((starts(skipped)[0][2] - began_ns) / 1e9)
    yield BenchRow(
        "`oncekeeper worker` → its first task starts",
        f"{median(took_s):.2f} s, at most {max(took_s):.2f} s",
        {"s": rounded(took_s)},
    )
    pids = family(*(process.pid for process in workers.processes.values()))
    used = sum(map(memory, pids), ProcessMemory(0, 0))
    alone_mb = memory_alone(pids) / MB
    yield BenchRow(
        f"an idle worker: memory of its {len(pids)} processes",
        f"{alone_mb:.0f} MB if it shares none with others; here {used.pss / MB:.0f} MB PSS; "
        f"the sum of RSS is {used.rss / MB:.0f} MB",
        {"alone_mb": round(alone_mb, 1), **used.document()},
    )
    workers.stop(*workers.processes)


def _many_workers(
    plan: BenchPlan, nodes: BenchNodes, workers: WorkerProcesses, alone: Mapping[str, float]
) -> Iterator[BenchRow]:
    # A few at a time. A hundred programs that import their modules would leave the nodes no processor.
    for number in range(plan.workers):
        workers.start(f"w{number}", *OPTIONS)
        if number >= (cores := usable_cores()):
            workers.wait_connected(f"w{number - cores}")
    workers.wait_connected()
    yield idle_cost(plan, nodes, plan.workers, "workers", alone)
    for count in (plan.workers, *(step for step in STEPS if step < plan.workers)):
        workers.stop(*list(workers.processes)[count:])
        yield waiting_tasks(plan, nodes, count, "workers" if count > 1 else "worker")
        if count == plan.workers:
            yield _no_ops(plan, nodes)
    workers.stop(*workers.processes)


def _no_ops(plan: BenchPlan, nodes: BenchNodes) -> BenchRow:
    runs = Throughput(nodes)
    runs.run(remote_no_op, plan.tasks // 20)  # the nodes learn that the tasks are short
    found = runs.run(remote_no_op, plan.tasks // 2)
    nodes_us = found["cpu_us_a_task"]["nodes"]
    return BenchRow(
        f"no-op tasks in batches, {plan.workers:,} workers",
        f"{found['tasks_s']:,}/s; nodes' CPU a task: {nodes_us:.1f} µs",
        {"tasks": found["tasks"], "tasks_s": found["tasks_s"], "nodes_cpu_us_a_task": nodes_us},
    )


def _stand_ins(plan: BenchPlan, nodes: BenchNodes, alone: Mapping[str, float]) -> Iterator[BenchRow]:
    output = Path(plan.home, "stand-ins.log")
    arguments = map(str, (plan.stand_ins, THREADS, os.getpid()))
    command = [sys.executable, "-P", "-m", stand_ins.__name__, *arguments]
    process = spawn(command, output, env=worker_environment(nodes.cluster))

    def are_ready() -> bool:
        if process.poll() is not None:
            raise CliError(f"the stand-ins have ended. They said:\n{output.read_text()[-3000:]}")
        return stand_ins.READY in output.read_text()

    try:
        yield starting(
            nodes, plan.stand_ins, "stand-ins", lambda: eventually(stand_ins.READY, are_ready, READY_S_MAX)
        )
        yield idle_cost(plan, nodes, plan.stand_ins, "stand-ins", alone)
        yield waiting_tasks(plan, nodes, plan.stand_ins, "stand-ins")
    except NotInTime:
        are_ready()  # their end would explain it
        raise
    finally:
        process.kill()
        process.wait()


def _latency(plan: BenchPlan, nodes: BenchNodes, workers: WorkerProcesses) -> BenchRow:
    """Each node is the gateway of one worker, so a task passes another node only if that worker has work."""
    for node in nodes.names:
        workers.start(f"at-{node}", *OPTIONS, nodes=[node])
    workers.wait_connected()
    turn = dataclasses.replace(plan, latency_s=min(TURN_S, plan.latency_s))
    own: list[float] = []
    remote: list[float] = []
    for _ in range(round(plan.latency_s / turn.latency_s)):
        own += start_times(turn, nodes_app.start_io)[0]
        remote += start_times(turn, remote_start)[0]
    workers.stop(*workers.processes)
    ours = spread(own)
    theirs = spread(remote)
    return BenchRow(
        f"submit → start, {plan.latency_per_s}/s, remote and (the nodes' own) workers in turns",
        ", ".join(f"{part} {theirs[part]:.2f} ms ({ours[part]:.2f})" for part in ("p50", "p99")),
        {"own": {"ms": rounded(own), **ours}, "remote": {"ms": rounded(remote), **theirs}},
    )
