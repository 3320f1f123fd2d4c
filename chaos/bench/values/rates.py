"""Measures the rate of tasks with a rule for each of ACCOUNTS values, in turns with the same tasks with keys."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from typing import Any

from oncekeeper.chaos.bench.live.cases import LiveCase
from oncekeeper.chaos.bench.live.traffic import LiveTraffic
from oncekeeper.chaos.bench.measure import BenchPlan, BenchRow, median
from oncekeeper.chaos.bench.nodes import BenchNodes
from oncekeeper.chaos.bench.throughput import Throughput
from oncekeeper.chaos.bench.values.app import ACCOUNTS, KEYS, LIMITED, ORDERED, TASKS

WAYS = (KEYS, ORDERED, LIMITED)
WARM_SHARE = 0.2


def single_rates(plan: BenchPlan, traffic: LiveTraffic) -> Iterator[BenchRow]:
    def run(way: str, share: float) -> dict[str, Any]:
        traffic.wait_until_calm()
        return traffic.run(LiveCase("eight programs", way=way), plan.live_s * share)

    return _in_turns("eight programs submit one by one", plan, run)


def batch_rates(plan: BenchPlan, nodes: BenchNodes) -> Iterator[BenchRow]:
    runs = Throughput(nodes)
    accounts = random.Random(0)

    def arguments(number: int) -> dict[str, int]:
        return {"account": accounts.randrange(ACCOUNTS), "number": number}

    def run(way: str, share: float) -> dict[str, Any]:
        return runs.run(TASKS[way], int(plan.tasks // 2 * share), way == KEYS, arguments)

    return _in_turns("submit_many", plan, run)


def _in_turns(how: str, plan: BenchPlan, run: Callable[[str, float], dict[str, Any]]) -> Iterator[BenchRow]:
    for way in WAYS:
        run(way, WARM_SHARE)
    rounds = [{way: run(way, 1) for way in WAYS} for _ in range(plan.rounds)]
    rates = {way: median([each[way]["tasks_s"] for each in rounds]) for way in WAYS}
    for way, rate in rates.items():
        share = rate / rates[KEYS]
        yield BenchRow(
            f"{how}, with keys" if way == KEYS else f"{how}, {way} for each of {ACCOUNTS:,} values",
            f"{rate:,.0f}/s" if way == KEYS else f"{rate:,.0f}/s, {share:.0%} of the rate with keys",
            {"rounds": [each[way] for each in rounds], "tasks_s": rate, "of_keys": round(share, 3)},
        )
