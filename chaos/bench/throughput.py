"""Measures how many no-op tasks run per second, from ``submit_many`` to the last settlement."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any

from oncekeeper.chaos.bench import app as bench_app
from oncekeeper.chaos.bench.counting import check_once, effects, wait_for_count
from oncekeeper.chaos.bench.measure import BenchPlan, BenchRow, median
from oncekeeper.chaos.bench.nodes import BenchNodes
from oncekeeper.chaos.bench.processes import cpu_by_kind

KINDS = ("client", "nodes", "workers")
KEYED = "no-op tasks with idempotency keys"

# What is measured, by which task, and a divisor that gives slower tasks shorter rounds.
NO_OPS = (
    ("no-op tasks, on_doubt=rerun", bench_app.rerun, 1),
    ("no-op tasks, on_doubt=check", bench_app.checked, 1),
    (KEYED, bench_app.rerun, 2),
    ("no-op tasks on threads (kind=io)", bench_app.threaded, 2),
)


class Throughput:
    """Runs several rounds on one cluster. The numbers of the tasks continue from round to round."""

    def __init__(self, nodes: BenchNodes) -> None:
        self._nodes = nodes
        self._next = effects()

    def run(
        self,
        task: Any,
        count: int,
        with_keys: bool = False,
        arguments: Callable[[int], object] = lambda number: {"number": number},
    ) -> dict[str, Any]:
        first = self._next
        self._next = self._next + count
        items = [arguments(number) for number in range(first, first + count)]
        keys = [f"order-{number}" for number in range(first, first + count)] if with_keys else None
        settled = self._nodes.settled()
        pids = list(self._nodes.pids.values())
        before = cpu_by_kind(pids)
        began = time.perf_counter()
        task.submit_many(items, keys=keys)
        submitted = time.perf_counter()
        wait_for_count(effects, first + count, "effects", self._nodes.refuse_ends)
        effected = time.perf_counter()
        wait_for_count(self._nodes.settled, settled + count, "settled tasks", self._nodes.refuse_ends)
        ended = time.perf_counter()
        used = cpu_by_kind(pids)
        check_once(first, count)
        return {
            "tasks": count,
            "tasks_s": round(count / (ended - began)),
            "submit_s": round(submitted - began, 6),
            "effects_s": round(effected - began, 3),
            "settled_s": round(ended - began, 3),
            "cpu_us_a_task": {kind: round((used[kind] - before[kind]) * 1e6 / count, 2) for kind in KINDS},
        }


def throughput(plan: BenchPlan, nodes: BenchNodes) -> list[BenchRow]:
    runs = Throughput(nodes)
    # Warm up, so that all rounds have the same conditions.
    runs.run(bench_app.rerun, max(1, plan.tasks // 10))
    rows = []
    for what, task, divisor in NO_OPS:
        count = max(1, plan.tasks // divisor)
        rounds = [runs.run(task, count, with_keys=what == KEYED) for _ in range(plan.rounds)]
        rows.append(_row(plan, what, rounds))
    return rows


def _row(plan: BenchPlan, what: str, rounds: Sequence[dict[str, Any]]) -> BenchRow:
    rate = median([each["tasks_s"] for each in rounds])
    submit_rate = median([each["tasks"] / each["submit_s"] for each in rounds])
    cpu = {kind: median([each["cpu_us_a_task"][kind] for each in rounds]) for kind in KINDS}
    shares = ", ".join(f"{kind} {us:.1f}" for kind, us in cpu.items())
    return BenchRow(
        f"{what}, exactly once, {plan.nodes} nodes",
        f"{rate:,.0f}/s, submitted at {submit_rate:,.0f}/s; CPU µs a task: {shares}",
        {"rounds": list(rounds), "tasks_s": rate, "cpu_us_a_task": cpu},
    )
