"""Measures the nodes' memory while many values have a waiting task each, and how fast these tasks then run.

First the tasks wait behind a pause of their queue, and then for the workers. The nodes must have just been started,
because a process seldom gives memory back.
"""

from __future__ import annotations

import time
from itertools import pairwise

from oncekeeper.chaos.bench.counting import check_once, effects, wait_for_count
from oncekeeper.chaos.bench.measure import BenchPlan, BenchRow
from oncekeeper.chaos.bench.nodes import BenchNodes
from oncekeeper.chaos.bench.processes import MB, peak_rss
from oncekeeper.chaos.bench.values import app as values_app
from oncekeeper.chaos.harness.waiting import eventually

FEW_VALUES = 1_000
PARTS = 4
READ_S_MAX = 600.0


def backlog(plan: BenchPlan, nodes: BenchNodes, count: int) -> BenchRow:
    def peak_mb() -> float:
        return round(sum(map(peak_rss, nodes.living_pids())) / MB, 1)

    first = effects()
    queue = f"/v1/queues/{values_app.BACKLOG_QUEUE}"
    nodes.api.act(f"{queue}/pause")
    values_app.waiting.submit_many((number, number) for number in range(first, first + count))
    if not plan.is_kafka:  # there, a paused queue is not read
        eventually("the nodes have read all tasks", nodes.have_read_all, READ_S_MAX, 0.5)
    paused_mb = peak_mb()
    times = [time.perf_counter()]
    nodes.api.act(f"{queue}/resume")
    for part in (count * number // PARTS for number in range(1, PARTS + 1)):
        wait_for_count(lambda: effects() - first, part, "effects", nodes.refuse_ends)
        times.append(time.perf_counter())
    rates = [round(count / PARTS / (end - start)) for start, end in pairwise(times)]
    running_mb = peak_mb()
    check_once(first, count)
    return BenchRow(
        f"{count:,} values with an ordered task each: highest RSS of {plan.nodes} nodes together",
        f"{paused_mb:.0f} MB while paused, then {running_mb:.0f} MB; "
        f"its quarters ran at {'; '.join(f'{rate:,}' for rate in rates)}/s",
        {
            "paused_mb": paused_mb,
            "running_mb": running_mb,
            "ran": count,
            "tasks_s": round(count / (times[-1] - times[0])),
        },
    )
