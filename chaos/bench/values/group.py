"""Runs the measurements of the group ``values``. It must be the last group on a cluster: it leaves tasks there."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator

from oncekeeper import Client
from oncekeeper.chaos.bench.effect_files import SINGLES
from oncekeeper.chaos.bench.live.traffic import LiveTraffic
from oncekeeper.chaos.bench.measure import BenchPlan, BenchRow
from oncekeeper.chaos.bench.nodes import running_nodes
from oncekeeper.chaos.bench.values import app as values_app
from oncekeeper.chaos.bench.values.backlog import FEW_VALUES, backlog
from oncekeeper.chaos.bench.values.rates import batch_rates, single_rates
from oncekeeper.chaos.bench.values.waits import beside_flood, next_of_account
from oncekeeper.node.cluster.directory import ClusterDirectory
from oncekeeper.node.cluster.spawning import child_environment

MODULE = values_app.__name__


def values(plan: BenchPlan, cluster: ClusterDirectory, report: Callable[[str], None]) -> Iterator[BenchRow]:
    environment = {**child_environment(), "ONCEKEEPER_CLUSTER": str(cluster.dir)}
    with running_nodes(cluster, plan.is_kafka, f"{MODULE}:app") as nodes, Client(cluster.dir) as client:
        values_app.app.use(client)
        traffic = LiveTraffic(sys.executable, MODULE, environment, plan.home / SINGLES, nodes.living_pids)
        report("values: rates")
        yield from single_rates(plan, traffic)
        yield from batch_rates(plan, nodes)
        report("values: waits")
        yield next_of_account(plan, traffic)
        yield from beside_flood(plan, nodes, traffic)
        nodes.api.act("/v1/queues/default/pause")  # the rest of the flood
        for count in (FEW_VALUES, plan.waiting):
            report(f"values: a backlog of {count:,}")
            nodes.close()
            nodes.start()
            nodes.wait_for_work(plan.is_kafka)
            yield backlog(plan, nodes, count)
    traffic.check_total()
