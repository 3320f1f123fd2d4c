"""Measures a search by argument through a long log, for tasks that came in batches and for single submits.

The bench writes the tasks straight into the log while no node runs, and marks them as ended. A search reads the
same rows as if they had run.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing

import msgspec

from oncekeeper.chaos.bench.measure import BenchPlan, BenchRow, median, rounded
from oncekeeper.chaos.bench.nodes import BenchNodes, running_nodes
from oncekeeper.cli.output import CliError
from oncekeeper.dedup.ids import Ids
from oncekeeper.log.plugins import open_place
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.times import wall_ms
from oncekeeper.node.cluster.config import load_config
from oncekeeper.node.cluster.directory import ClusterDirectory

AT_ONCE = 10_000
FIRST_ID = 1 << 40
FIRST_ORDER = {False: 20_000_000, True: 60_000_000}
_BODY = b'{"order_id":%d,"email":"customer-%d@example.com"}'


def search(plan: BenchPlan, cluster: ClusterDirectory) -> Iterator[BenchRow]:
    count = plan.waiting
    with running_nodes(cluster, plan.is_kafka):
        pass  # nodes without a ledger would refuse a log that has been in use
    for is_single in (False, True):
        fill(cluster, count, is_single)
        with running_nodes(cluster, plan.is_kafka) as nodes:
            yield from searches(nodes, count, is_single, plan.rounds)


def fill(cluster: ClusterDirectory, count: int, is_single: bool) -> None:
    """Replaces the tasks in the log."""
    place = load_config(cluster.config_path(cluster.here[0])).log_place
    with closing(open_place(msgspec.structs.replace(place, index_dir=None), create=False)) as log:
        log.retain(0, wall_ms() + 1)
        first = FIRST_ORDER[is_single]
        size = 1 if is_single else AT_ONCE
        for start in range(first, first + count, AT_ONCE):
            end = min(first + count, start + AT_ONCE)
            log.append([_batch(range(at, min(end, at + size))) for at in range(start, end, size)])
        log.commit(log.ends())


def _batch(orders: range) -> TaskBatch:
    return TaskBatch(
        handler="bench.order",
        ids=Ids(((FIRST_ID + orders.start, len(orders)),)),
        bodies=tuple(_BODY % (order, order % 5000) for order in orders),
        submitted_ms=wall_ms(),
        submitted_by="web-1:4242 shop.py",
    )


def searches(nodes: BenchNodes, count: int, is_single: bool, rounds: int) -> Iterator[BenchRow]:
    first = FIRST_ORDER[is_single]
    orders = {"the newest": first + count - 1, "the oldest": first, "none": first - 1}
    for which, order in orders.items():
        times = [_timed(nodes, order, order >= first) for _ in range(rounds)]
        page_ms = [each[0] for each in times]
        whole_ms = [each[1] for each in times]
        yield BenchRow(
            f"search for {which} of {count:,} tasks, submitted {'one by one' if is_single else 'in batches'}",
            f"first page {median(page_ms):,.0f} ms, whole log {median(whole_ms):,.0f} ms",
            {"page_ms": rounded(page_ms), "whole_ms": rounded(whole_ms)},
        )


def _timed(nodes: BenchNodes, order: int, exists: bool) -> tuple[float, float]:
    """Returns the milliseconds until the first page and until the last one."""
    began = time.monotonic()
    times = []
    found = []
    for page in nodes.api.pages("/v1/tasks", text=f"order_id:{order}"):
        times.append((time.monotonic() - began) * 1000)
        found += [row["id"] for row in page["tasks"]]
    if found != [str(FIRST_ID + order)] * exists:
        raise CliError(f"the search for order {order} has found the tasks {found}")
    return times[0], times[-1]
