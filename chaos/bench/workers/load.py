"""Measures what a number of connected workers cost the nodes, and how many tasks they finish."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping

from oncekeeper.chaos.bench.counting import Inexact, starts, starts_so_far, wait_for_starts
from oncekeeper.chaos.bench.latency import SETTLE_S
from oncekeeper.chaos.bench.measure import BenchPlan, BenchRow
from oncekeeper.chaos.bench.nodes import BenchNodes
from oncekeeper.chaos.bench.processes import cpu_s, machine_cpu_s
from oncekeeper.chaos.bench.workers.app import WAIT_S, remote_wait
from oncekeeper.chaos.bench.workers.stand_ins import AT_ONCE

THREADS = 8
LATE_S_MAX = 120.0


def busy_percent(nodes: BenchNodes, meanwhile: Callable[[], object]) -> tuple[dict[str, float], float]:
    """Returns how much of a core each node's own process used during the call, and how long that took."""
    nodes.refuse_ends()
    before = {name: cpu_s(pid) for name, pid in nodes.pids.items()}
    began = time.monotonic()
    meanwhile()
    nodes.refuse_ends()
    took_s = time.monotonic() - began
    return {name: 100 * (cpu_s(pid) - before[name]) / took_s for name, pid in nodes.pids.items()}, took_s


def resting_percent(plan: BenchPlan, nodes: BenchNodes) -> dict[str, float]:
    time.sleep(min(SETTLE_S, plan.rest_s))
    return busy_percent(nodes, lambda: time.sleep(plan.rest_s))[0]


def idle_cost(
    plan: BenchPlan, nodes: BenchNodes, count: int, who: str, alone: Mapping[str, float]
) -> BenchRow:
    """``alone``: the ``resting_percent`` of the nodes without remote workers."""
    used = resting_percent(plan, nodes)
    each = {name: round((used[name] - alone[name]) / count, 4) for name in used}
    return BenchRow(
        f"{count:,} idle {who}: the nodes' CPU for each, of a core",
        f"{sum(each.values()):.3f} % on all nodes together, at most {max(each.values()):.3f} % on one",
        {"workers": count, "percent_a_worker": each, "percent_with": used, "percent_without": alone},
    )


def starting(nodes: BenchNodes, count: int, who: str, start: Callable[[], object]) -> BenchRow:
    """``start`` starts the workers, and returns when all have a lease."""

    def places() -> tuple[object, object]:
        return nodes.api.get("/v1/nodes")["sessions"], nodes.roles()

    before = places()
    used, took_s = busy_percent(nodes, start)
    is_calm = places() == before
    cpu_ms = 10 * sum(used.values()) * took_s / count
    return BenchRow(
        f"{count:,} {who} start, the first {min(count, AT_ONCE)} at once",
        f"all have a lease after {took_s:.1f} s; the nodes have {'kept' if is_calm else 'NOT kept'} their sessions "
        f"and their leader, and used {cpu_ms:.1f} ms of CPU for each",
        {
            "workers": count,
            "s": round(took_s, 2),
            "is_calm": is_calm,
            "nodes_cpu_ms_a_worker": round(cpu_ms, 2),
        },
    )


def waiting_tasks(plan: BenchPlan, nodes: BenchNodes, count: int, who: str) -> BenchRow:
    """Submits more tasks than the workers can finish in ``live_s``, and counts how many they do finish."""
    most = count * THREADS / WAIT_S
    skipped = starts_so_far()
    tasks = int(most * (plan.live_s + 2 * WAIT_S))
    remote_wait.submit_many([{"number": number} for number in range(tasks)])
    machine_s = machine_cpu_s()
    used, took_s = busy_percent(nodes, lambda: wait_for_starts(skipped + tasks, plan.live_s + LATE_S_MAX))
    cores = (machine_cpu_s() - machine_s) / took_s
    ran = starts(skipped)
    if sorted(number for number, _, _ in ran) != list(range(tasks)):
        raise Inexact(f"{tasks} tasks had {len(ran)} effects, and not one each")
    first_ns = min(began for _, began, _ in ran) + int(WAIT_S * 1e9)
    rate = finished_between(ran, first_ns, first_ns + int(plan.live_s * 1e9)) / plan.live_s
    cpu_ms = {name: round(10 * percent * took_s / tasks, 3) for name, percent in used.items()}
    return BenchRow(
        f"tasks that wait {WAIT_S:g} s, {count:,} {who} with {THREADS} threads",
        f"{rate:,.1f}/s, {100 * rate / most:.1f} % of linear; nodes' CPU a task: {sum(cpu_ms.values()):.2f} ms, "
        f"at most {max(cpu_ms.values()):.2f} ms on one",
        {
            "workers": count,
            "tasks": tasks,
            "tasks_s": round(rate, 1),
            "all_tasks_took_s": round(took_s, 2),
            "nodes_cpu_ms_a_task": cpu_ms,
            "machine_cores": round(cores, 2),
        },
    )


def finished_between(ran: Iterable[tuple[int, int, int]], first_ns: int, last_ns: int) -> float:
    """Counts each task with the part of its run that lies between these times. Tasks end in waves, so a count of
    their ends would depend on where the last wave falls."""
    return sum(
        max(0, min(ended, last_ns) - max(began, first_ns)) / (ended - began) for _, began, ended in ran
    )
