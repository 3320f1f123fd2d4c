"""The group ``container``: what one `oncekeeper run` needs at rest, and how soon it runs its first task."""

from __future__ import annotations

import asyncio
import time
from contextlib import closing

from oncekeeper import Client
from oncekeeper.chaos.bench.effect_files import LIVE, START
from oncekeeper.chaos.bench.live.app import app, work, work_with_result
from oncekeeper.chaos.bench.live.group import APP
from oncekeeper.chaos.bench.measure import BenchPlan, BenchRow, median
from oncekeeper.chaos.bench.processes import MB, memory_alone
from oncekeeper.chaos.harness.aging import Age, AgingLedger
from oncekeeper.chaos.harness.container_processes import ContainerProcesses
from oncekeeper.chaos.harness.process_trees import family
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.diskless.schema import open_cluster
from oncekeeper.log.postgresql.address import parse_url
from oncekeeper.log.postgresql.connection import Connection
from oncekeeper.raft.stored.postgresql import PostgresRows, read_standing

NAME = "container"
REPORTED_S = 12.0
"""PostgreSQL counts the transactions of an idle connection up to ten seconds late."""
LATE_TASKS = 700
"""Run one by one after the snapshot. So nearly as many rows follow it as a container ever has to apply."""
_USE = (
    "SELECT xact_commit + xact_rollback, (SELECT count(*) - 1 FROM pg_stat_activity WHERE datname = d.datname"
    " AND backend_type = 'client backend') FROM pg_stat_database d WHERE datname = current_database()"
)


def container(plan: BenchPlan) -> list[BenchRow]:
    keys = plan.keyed_ids // 10
    (plan.home / LIVE).touch()
    with ContainerProcesses(plan.log, APP, plan.home, plan.home) as containers:
        _run_tasks(plan, containers, 1)
        at_rest = _at_rest(plan, containers)
        containers.stop(NAME)
        asyncio.run(_age(plan.log, Age(keys, keys // 100)))
        _run_tasks(plan, containers, LATE_TASKS)
        starts_s = [_start_s(plan, containers) for _ in range(plan.rounds)]
        mb = memory_alone(family(containers.processes[NAME].pid)) / MB
    what = f"start → first task, with {keys:,} keys of the last month"
    text = f"{median(starts_s):.2f} s; then {mb:.0f} MB"
    return [at_rest, BenchRow(what, text, {"starts_s": starts_s, "memory_mb": mb})]


def _run_tasks(plan: BenchPlan, containers: ContainerProcesses, count: int) -> None:
    containers.start(NAME)
    with Client(plan.log) as client:
        app.use(client)
        for number in range(count):
            work_with_result.submit(number, 0, "").result(timeout=60)


def _at_rest(plan: BenchPlan, containers: ContainerProcesses) -> BenchRow:
    """Counts all that happens in the database, so nobody else may use it."""
    seconds = 6 * plan.rest_s
    with closing(Connection(parse_url(plan.log))) as connection:
        time.sleep(REPORTED_S)
        ((before, _),) = connection.execute(_USE).fetchall()
        time.sleep(seconds)
        ((after, connections),) = connection.execute(_USE).fetchall()
    mb = memory_alone(family(containers.processes[NAME].pid)) / MB
    per_s = (after - before) / seconds
    return BenchRow(
        "one container at rest, with its worker",
        f"{mb:.0f} MB; {connections} connections; {per_s:.2f} transactions/s",
        {"memory_mb": mb, "connections": connections, "transactions_s": per_s},
    )


async def _age(url: str, age: Age) -> None:
    ledger = AgingLedger(open_cluster(url, create=False).bloom_seed)
    with closing(Connection(parse_url(url))) as connection:
        standing = read_standing(connection, ledger)
    ledger.live(age)
    standing.index = ledger.applied_index
    with closing(PostgresRows(parse_url(url))) as rows:
        await rows.connect()
        await rows.write_snapshot(standing, ledger.freeze())


def _start_s(plan: BenchPlan, containers: ContainerProcesses) -> float:
    containers.stop(NAME)
    effects = plan.home / LIVE
    before = effects.stat().st_size
    with Client(plan.log) as client:
        app.use(client)
        work.submit(0, 0, "")
    began_ns = time.monotonic_ns()
    containers.start(NAME)
    eventually("the task has run", lambda: effects.stat().st_size > before)
    return float(START.unpack(effects.read_bytes()[before:])[2] - began_ns) / 1e9
