"""The group ``starved``: nodes with a tenth of a core each work on a backlog in which each task has its own value.

They are starved twice: while they read the backlog and store its lines, and while they load these lines again.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from functools import partial

from oncekeeper import Client
from oncekeeper.chaos.bench.core_quota import throttled
from oncekeeper.chaos.bench.counting import check_not_twice, effects
from oncekeeper.chaos.bench.measure import BenchPlan, BenchRow
from oncekeeper.chaos.bench.nodes import BenchNodes, running_nodes
from oncekeeper.chaos.bench.processes import cpu_s
from oncekeeper.chaos.bench.values import app as values_app
from oncekeeper.chaos.bench.values.backlog import READ_S_MAX
from oncekeeper.chaos.harness.process_trees import family
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.cli.output import CliError
from oncekeeper.node.cluster.directory import ClusterDirectory

SHARE = 0.1


def starved(plan: BenchPlan, cluster: ClusterDirectory, report: Callable[[str], None]) -> Iterator[BenchRow]:
    app = f"{values_app.__name__}:app"
    queue = f"/v1/queues/{values_app.BACKLOG_QUEUE}"
    first = effects()
    starved_s = plan.live_s / SHARE
    with Client(cluster.dir) as client:
        values_app.app.use(client)
        values_app.waiting.submit_many((number, number) for number in range(first, first + plan.waiting))
    with running_nodes(cluster, plan.is_kafka, app) as nodes:
        report(f"starved: reading {plan.waiting:,} values")
        with throttled(nodes.living_pids(), SHARE):
            yield _rate("a tenth of a core each, while they read the backlog", nodes, starved_s)
        yield _rate("right after that", nodes, plan.live_s)
        nodes.api.act(f"{queue}/pause")
        eventually("the nodes have read all tasks", nodes.have_read_all, READ_S_MAX, plan.live_s)
        nodes.api.act(f"{queue}/resume")
        report("starved: loading them")
        yield _rate("the backlog is in the store", nodes, plan.live_s)
        with throttled(nodes.living_pids(), SHARE):
            yield _rate("a tenth of a core each, while they load it", nodes, starved_s)
        yield _rate("right after that", nodes, plan.live_s)
        yield _losses(nodes)
        if effects() == first:
            raise CliError(f"none of the {plan.waiting:,} tasks has run")
        check_not_twice(first)


def _rate(what: str, nodes: BenchNodes, seconds: float) -> BenchRow:
    def used_s() -> dict[int, float]:
        return {pid: cpu_s(pid) for pid in family(*nodes.living_pids())}

    first = effects()
    before = used_s()
    time.sleep(seconds)
    rate = round((effects() - first) / seconds)
    cores = round(sum(now - before.get(pid, 0.0) for pid, now in used_s().items()) / seconds, 2)
    return BenchRow(what, f"{rate:,}/s with {cores:.2f} cores in all", {"tasks_s": rate, "cores": cores})


def _losses(nodes: BenchNodes) -> BenchRow:
    asks = (partial(nodes.ask, name, "/v1/snapshot", nodes.wait_s) for name in nodes.names)
    lost = sum(eventually("a node's metrics", ask, nodes.wait_s)["fenced_total"] for ask in asks)
    term = max(row["term"] for row in nodes.rows())
    return BenchRow(
        "in the whole run",
        f"{lost:.0f} leases lost, {term - 1} further elections",
        {"leases_lost": lost, "term": term},
    )
