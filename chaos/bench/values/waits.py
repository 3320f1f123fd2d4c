"""Measures how long tasks wait: for the task before them in their account, and beside another account's flood."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import Executor, ProcessPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from itertools import accumulate, pairwise
from multiprocessing import get_context
from pathlib import Path

from oncekeeper import Client
from oncekeeper.chaos.bench.counting import Inexact, check_not_twice, effects, records
from oncekeeper.chaos.bench.effect_files import STEPS
from oncekeeper.chaos.bench.live.cases import LiveCase
from oncekeeper.chaos.bench.live.traffic import Figures, LiveTraffic
from oncekeeper.chaos.bench.measure import BenchPlan, BenchRow, median, percentile, rounded
from oncekeeper.chaos.bench.nodes import BenchNodes
from oncekeeper.chaos.bench.values import app as values_app
from oncekeeper.chaos.bench.values.app import (
    FLOOD_TASK_S,
    LIMITED,
    PLAIN,
    QUICK_FLOODER,
    SLOW_FLOODER,
    STEP_S,
)
from oncekeeper.chaos.harness.waiting import eventually

STEP_ACCOUNTS = 12
"""In each round. They are in different partitions, so both the leader and its followers run some of them."""
WAIT_S_MAX = 60.0
SMALL = LiveCase("small accounts", programs=1, per_s=100, way=LIMITED)
FLOOD_BATCH = 1_000
STEADY_PART = 10


def next_of_account(plan: BenchPlan, traffic: LiveTraffic) -> BenchRow:
    """One account at a time has tasks, which take so long that about as many start as plain ones."""
    count = max(2, int(plan.live_s / STEP_S / STEP_ACCOUNTS / 2))
    paced = LiveCase("plain tasks", programs=1, per_s=plan.latency_per_s, way=PLAIN)
    plain_ms = []
    next_ms = []
    for first in range(0, plan.rounds * STEP_ACCOUNTS, STEP_ACCOUNTS):
        traffic.wait_until_calm()
        plain_ms.append(traffic.run(paced, plan.live_s / 2)["start_p50_ms"])
        gaps = [ms for account in range(first, first + STEP_ACCOUNTS) for ms in _gaps_ms(account, count)]
        next_ms.append(percentile(gaps, 0.5))
    times = median(next_ms) / median(plain_ms)
    return BenchRow(
        "a task's end → the start of the next of its account, p50",
        f"{median(next_ms):.2f} ms, {times:.1f} times a plain task's submit → start ({median(plain_ms):.2f} ms)",
        {"next_ms": rounded(next_ms), "plain_ms": plain_ms, "times": round(times, 2)},
    )


def _gaps_ms(account: int, count: int) -> list[float]:
    before = len(records(STEPS))
    values_app.step.submit_many([(account, number) for number in range(count)])
    time.sleep(count * STEP_S)
    eventually(f"{count} steps have run", lambda: len(records(STEPS, before)) >= count, WAIT_S_MAX, 0.02)
    ran = records(STEPS, before)
    gaps = [(started - ended) / 1e6 for (_, _, ended), (_, started, _) in pairwise(ran)]
    if [number for number, _, _ in ran] != list(range(count)) or min(gaps) < 0:
        raise Inexact(f"the tasks of account {account} did not run once each, one after the other: {ran}")
    return gaps


def beside_flood(plan: BenchPlan, nodes: BenchNodes, traffic: LiveTraffic) -> Iterator[BenchRow]:
    """The small accounts and the floods have the same handler. Most tasks of the floods never run.

    The first flood's tasks take FLOOD_TASK_S. It is submitted in one part for each round, within the time of that
    round. That fills a small machine, so rounds with a tenth of this pace come before. The second flood's tasks are
    empty, so they take as much processor time as they can get.
    """

    def measure(meanwhile: AbstractContextManager[None] | None = None) -> Figures:
        return traffic.run(SMALL, plan.live_s, holding=meanwhile)

    traffic.wait_until_calm()
    idle = [measure() for _ in range(plan.rounds)]
    first = effects()
    size = plan.waiting // plan.rounds
    sizes = [size // STEADY_PART] * plan.rounds + [size] * plan.rounds
    end = first + sum(sizes)
    with ProcessPoolExecutor(1, get_context("spawn"), _connect, (nodes.cluster.dir,)) as program:
        program.submit(_flood, SLOW_FLOODER, range(0), 0).result()  # the program has started
        parts = [range(*ends) for ends in pairwise(accumulate(sizes, initial=first))]
        arriving = [measure(_flooding(program, part, plan.live_s)) for part in parts]
    waiting = [measure() for _ in range(plan.rounds)]
    _flood(QUICK_FLOODER, range(end, end + plan.tasks), 0)
    busy = [measure() for _ in range(plan.rounds)]
    check_not_twice(first)
    idle_ms = median([each["start_p99_ms"] for each in idle])
    for what, rounds in (
        ("on an idle cluster", idle),
        (f"while another submits {sizes[0] / plan.live_s:,.0f} tasks a second", arriving[: plan.rounds]),
        (
            f"while another submits {plan.waiting:,} tasks of {FLOOD_TASK_S * 1000:g} ms",
            arriving[plan.rounds :],
        ),
        ("while these tasks wait and run", waiting),
        ("while a flood of empty tasks runs, too", busy),
    ):
        p50, p99 = (median([each[f"start_p{part}_ms"] for each in rounds]) for part in (50, 99))
        yield BenchRow(
            f"submit → start of small accounts, {what}",
            f"p50 {p50:.2f} ms, p99 {p99:.2f} ms"
            + ("" if rounds is idle else f", {p99 / idle_ms:.1f} times idle"),
            {"rounds": rounds, "p99_ms": p99, "times": round(p99 / idle_ms, 2)},
        )


@contextmanager
def _flooding(program: Executor, numbers: range, seconds: float) -> Iterator[None]:
    submitting = program.submit(_flood, SLOW_FLOODER, numbers, seconds)
    yield
    submitting.result()


def _connect(cluster: Path) -> None:
    values_app.app.use(Client(cluster))


def _flood(account: int, numbers: range, seconds: float) -> None:
    """Submits these tasks in equal steps, within about ``seconds``."""
    began = time.monotonic()
    for at in range(0, len(numbers), FLOOD_BATCH):
        time.sleep(max(0.0, began + seconds * at / len(numbers) - time.monotonic()))
        values_app.limited.submit_many([(account, number) for number in numbers[at : at + FLOOD_BATCH]])
