"""The group ``live`` of the bench: sends each case of live traffic to our nodes, and makes a row of it."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from oncekeeper import Client
from oncekeeper.chaos.bench.effect_files import LIVE
from oncekeeper.chaos.bench.live.cases import BACKLOG, CASES, HTTP, OUTAGE, PACED, REST
from oncekeeper.chaos.bench.live.traffic import Figures, LiveTraffic
from oncekeeper.chaos.bench.measure import BenchPlan, BenchRow, median
from oncekeeper.chaos.bench.nodes import BenchNodes
from oncekeeper.node.cluster.spawning import child_environment

MODULE = "oncekeeper.chaos.bench.live.app"
APP = f"{MODULE}:app"

# How long traffic runs before the first case, as a share of a case's time. A new broker is slow until Java has
# compiled its code.
WARM_SHARE = 0.2
KAFKA_WARM_SHARE = 20.0


def live(plan: BenchPlan, nodes: BenchNodes, report: Callable[[str], None]) -> list[BenchRow]:
    """Stops the nodes at the end, so that no effect can come after the last count."""
    environment = {**child_environment(), "ONCEKEEPER_CLUSTER": str(nodes.cluster.dir)}
    traffic = LiveTraffic(sys.executable, MODULE, environment, plan.home / LIVE, nodes.living_pids)
    rounds: dict[str, list[Figures]] = {name: [] for name in CASES if name in (plan.cases or CASES)}
    with_traffic = [name for name in rounds if name != REST]
    if REST in rounds:
        rounds[REST].append(traffic.at_rest())
    if with_traffic:
        traffic.run(CASES["eight"], plan.live_s * (KAFKA_WARM_SHARE if plan.is_kafka else WARM_SHARE))
    for name in with_traffic * plan.live_rounds:
        report(f"live: {name}")
        traffic.wait_until_calm()
        rounds[name].append(_run(name, plan, nodes, traffic))
    nodes.close()
    traffic.check_total()
    return [_row(name, each) for name, each in rounds.items()]


def _run(name: str, plan: BenchPlan, nodes: BenchNodes, traffic: LiveTraffic) -> Figures:
    case = CASES[name]
    if name == HTTP:
        cluster = Client(nodes.cluster.dir).cluster
        variables = {"ONCEKEEPER_CLUSTER": ",".join(cluster.urls), "ONCEKEEPER_TOKEN": cluster.token}
        return traffic.run(case, plan.live_s, {**variables, "ONCEKEEPER_CA": cluster.ca})
    if name == BACKLOG:
        return traffic.run(case, plan.live_s, holding=_paused(nodes))
    if name == OUTAGE:
        figures = traffic.run(case, plan.live_s, holding=_stopped(nodes))
        nodes.wait_for_work(plan.is_kafka)
        return figures
    return traffic.run(case, plan.live_s)


@contextmanager
def _paused(nodes: BenchNodes) -> Iterator[None]:
    nodes.api.act("/v1/queues/default/pause")
    yield
    nodes.api.act("/v1/queues/default/resume")


@contextmanager
def _stopped(nodes: BenchNodes) -> Iterator[None]:
    nodes.close()
    yield
    nodes.start()


def _row(name: str, rounds: list[Figures]) -> BenchRow:
    found = {figure: median([each[figure] for each in rounds]) for figure in rounds[0]}
    return BenchRow(
        f"{name}: {CASES[name].what}", _text(name, found), {"case": name, "rounds": rounds, **found}
    )


def _text(name: str, found: Figures) -> str:
    if name == REST:
        return f"{found['memory_mb']:.0f} MB (PSS) in {found['processes']:.0f} processes"
    if name in (BACKLOG, OUTAGE):
        return f"{found['tasks']:,.0f} tasks run at {found['tasks_s']:,.0f}/s"
    submit = f"submit p50 {found['submit_p50_ms']:.2f} ms, p99 {found['submit_p99_ms']:.2f} ms"
    cost = (
        f"a task costs {found['cpu_ms']:.2f} ms of processor time and {found['written_kb']:.1f} KB of writes"
    )
    if name == PACED:
        start = f"submit → start p50 {found['start_p50_ms']:.2f} ms, p99 {found['start_p99_ms']:.2f} ms"
        return f"{start}; {submit}; {cost}"
    return f"{found['tasks_s']:,.0f}/s; {submit}; {cost}"
