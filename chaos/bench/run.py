"""Runs the measurements, in the order in which they disturb each other least."""

from __future__ import annotations

import dataclasses
import os
import secrets
import shutil
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

from oncekeeper import Client
from oncekeeper.chaos.bench import app as bench_app
from oncekeeper.chaos.bench.aged import aged
from oncekeeper.chaos.bench.busy.group import busy
from oncekeeper.chaos.bench.charts import charts
from oncekeeper.chaos.bench.container import container
from oncekeeper.chaos.bench.failover import failover
from oncekeeper.chaos.bench.latency import at_rest, latency
from oncekeeper.chaos.bench.live.group import APP as LIVE_APP
from oncekeeper.chaos.bench.live.group import live
from oncekeeper.chaos.bench.measure import BenchPlan, BenchRow
from oncekeeper.chaos.bench.memory import executed_set
from oncekeeper.chaos.bench.nodes import BenchNodes, new_cluster, running_nodes
from oncekeeper.chaos.bench.processes import machine
from oncekeeper.chaos.bench.search import search
from oncekeeper.chaos.bench.size import size
from oncekeeper.chaos.bench.throughput import throughput
from oncekeeper.chaos.bench.values.group import values
from oncekeeper.chaos.bench.values.starved import starved
from oncekeeper.chaos.bench.workers.group import remote_workers
from oncekeeper.chaos.harness.waiting import NotInTime
from oncekeeper.chaos.local_kafka.trial import trial_log
from oncekeeper.cli.output import CliError
from oncekeeper.encryption.key_source import KEY_BYTES
from oncekeeper.node.cluster.files import write_atomically

ON_NODES: dict[str, Callable[[BenchPlan, BenchNodes], list[BenchRow]]] = {
    "tasks": throughput,
    "latency": latency,
    "rest": at_rest,
    "size": size,
    "charts": charts,
    "failover": failover,
}
"""The groups that are measured on one cluster, one after the other."""
MEMORY = "memory"  # needs no cluster
LIVE = "live"  # its nodes run an application of its own
SEARCH = "search"  # it fills the log while no node runs
WORKERS = "workers"  # after ON_NODES, because a cluster remembers that it has had remote workers
VALUES = "values"  # the last one with nodes, because it leaves tasks in the log
AGED = "aged"  # it has a cluster of its own
STARVED = "starved"  # it takes minutes, and needs an empty log, so it runs only alone
CONTAINER = "container"  # it needs PostgreSQL, and a schema without nodes, so it runs only alone
BUSY = "busy"  # it takes minutes, and starts clusters and servers of its own, so it runs only alone
HISTORY = "history"  # it takes minutes, and needs a new log on Kafka, so it runs only alone
ALONE = frozenset({STARVED, CONTAINER, BUSY, HISTORY})
GROUPS = (LIVE, *ON_NODES, WORKERS, SEARCH, VALUES, STARVED, CONTAINER, BUSY, HISTORY, AGED, MEMORY)
REPLACED = {
    "submit": "tasks",
    "duplicates": "tasks",
    "command": "latency",
    "delays": "latency",
    "leave": "failover",
}
"""Maps each group that only release 107214b7 has to the most similar group that exists now."""
FORMAT = 2


@dataclasses.dataclass(frozen=True, slots=True)
class BenchResult:
    plan: BenchPlan
    rows: list[BenchRow]
    load: tuple[float, float]  # the machine's load before and after the bench
    wall_s: float

    def document(self) -> dict[str, Any]:
        plan = {key: value for key, value in dataclasses.asdict(self.plan).items() if key != "home"}
        return {
            "format": FORMAT,
            "machine": machine(),
            "load": [round(value, 2) for value in self.load],
            "plan": plan,
            "rows": [row.document() for row in self.rows],
            "wall_s": round(self.wall_s, 1),
        }


def run_bench(
    plan: BenchPlan, groups: frozenset[str], report: Callable[[str], None], keep: bool
) -> BenchResult:
    began = time.monotonic()
    load_before = os.getloadavg()[0]
    plan.home.mkdir(parents=True, exist_ok=True)
    home = Path(tempfile.mkdtemp(prefix="bench-", dir=plan.home))
    try:
        os.environ["BENCH_DIR"] = str(home)
        with trial_log(plan.log, home, "bench") as trial:
            plan = dataclasses.replace(plan, home=home, log=trial.url)
            rows = list(_rows(plan, groups, report))
    except NotInTime as error:
        raise CliError(str(error)) from None
    finally:
        if not keep:
            shutil.rmtree(home, ignore_errors=True)
    return BenchResult(plan, rows, (load_before, os.getloadavg()[0]), time.monotonic() - began)


def _rows(plan: BenchPlan, groups: frozenset[str], report: Callable[[str], None]) -> Iterator[BenchRow]:
    if CONTAINER in groups:
        yield from _named(CONTAINER, container(plan))
    elif BUSY in groups:
        yield from _named(BUSY, busy(plan, report))
    elif HISTORY in groups:
        from oncekeeper.chaos.bench.history import history  # it needs Kafka's driver

        yield from _named(HISTORY, history(plan, report))
    elif groups - {AGED, MEMORY}:
        yield from _rows_of_nodes(plan, groups, report)
    if AGED in groups:
        report(AGED)
        yield from _named(AGED, aged(plan))
    if MEMORY in groups:
        report(MEMORY)
        yield from _named(MEMORY, executed_set(plan))


def _rows_of_nodes(
    plan: BenchPlan, groups: frozenset[str], report: Callable[[str], None]
) -> Iterator[BenchRow]:
    settings = {"log": plan.log}
    if plan.encrypts:
        write_atomically(plan.home / "keys", secrets.token_hex(KEY_BYTES), mode=0o600)
        settings["encryption_keys"] = f"file:{plan.home / 'keys'}"
    cluster = new_cluster(plan.home / "cluster", settings, plan.nodes, plan.voters)
    if LIVE in groups:
        report(LIVE)
        with running_nodes(cluster, plan.is_kafka, LIVE_APP) as nodes:
            yield from _named(LIVE, live(plan, nodes, report))
    if groups & ON_NODES.keys():
        with running_nodes(cluster, plan.is_kafka) as nodes:
            for group, measure in ON_NODES.items():
                if group in groups:
                    report(group)
                    with Client(cluster.dir) as client:
                        bench_app.app.use(client)
                        yield from _named(group, measure(plan, nodes))
    if WORKERS in groups:
        report(WORKERS)
        yield from _named(WORKERS, remote_workers(plan, cluster))
    if SEARCH in groups:
        report(SEARCH)
        yield from _named(SEARCH, search(plan, cluster))
    if VALUES in groups:
        yield from _named(VALUES, values(plan, cluster, report))
    if STARVED in groups:
        yield from _named(STARVED, starved(plan, cluster, report))


def _named(group: str, rows: Iterable[BenchRow]) -> Iterator[BenchRow]:
    return (dataclasses.replace(row, group=group) for row in rows)
