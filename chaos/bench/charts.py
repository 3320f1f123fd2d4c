"""Measures how long a chart of seven days takes, and what its sums cost when attempts are stored."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Callable, Mapping
from contextlib import closing, nullcontext
from pathlib import Path
from unittest.mock import patch

from oncekeeper.chaos.bench.measure import BenchPlan, BenchRow, median, rounded, spread
from oncekeeper.chaos.bench.nodes import BenchNodes
from oncekeeper.dedup.ids import ids_of
from oncekeeper.message.times import wall_ms
from oncekeeper.node.history.history_file import HistoryFile
from oncekeeper.node.history.model import Attempt, Ending
from oncekeeper.node.history.sums import PERIODS, Period, Sum, SumTables

HANDLERS = 50
REQUESTS = 30
COMMITS = 100  # in each turn; this is what a node does in ten seconds
TURNS = 5


def charts(plan: BenchPlan, nodes: BenchNodes) -> list[BenchRow]:
    return [_week(nodes), *(_cost(plan.home, tasks) for tasks in (1, 7, 170))]


def write_past(
    history: Path, period: Period, sums_at: Callable[[int], Mapping[tuple[str, str], Sum]]
) -> None:
    """Adds made-up sums to a node's history, for each step of the period but the present one.

    ``sums_at`` gets the beginning of a step, and returns its sums by queue and handler."""
    now_ms = wall_ms()
    first_ms = period.first_ms(now_ms)
    with closing(sqlite3.connect(history, timeout=60)) as db, db:
        db.execute("BEGIN IMMEDIATE")
        tables = SumTables(db)
        for at_ms in range(first_ms, now_ms - period.step_ms + 1, period.step_ms):
            tables.add({(at_ms, *name): each for name, each in sums_at(at_ms).items()})
        db.execute("UPDATE sum_spans SET began_ms = ? WHERE span = 1", (first_ms,))


def _week(nodes: BenchNodes) -> BenchRow:
    busy = Sum(36_000, 40, 2, 36_000, 1e6, 36_040, 1e9, 900)
    hour = {(f"queue{number % 5}", f"past.handler{number}"): busy for number in range(HANDLERS)}
    for name in nodes.names:
        write_past(nodes.cluster.node_dir(name) / "history.db", PERIODS["week"], lambda _: hour)
    took_ms = []
    for _ in range(REQUESTS):
        began = time.perf_counter()
        answer = nodes.api.get("/v1/charts", period="week")
        took_ms.append((time.perf_counter() - began) * 1000)
    found = spread(took_ms)
    return BenchRow(
        f"a chart of seven days, {HANDLERS} busy handlers, {len(nodes.names)} nodes",
        f"p50 {found['p50']:.0f} ms, at most {found['max']:.0f} ms",
        {"ms": rounded(took_ms), "total": answer["total"], "unreachable": answer["unreachable"]},
    )


def _cost(home: Path, tasks: int) -> BenchRow:
    """Stores single tasks with and without the sums, in turns. The first commit of each turn begins a new minute,
    which is six times as often as in a node."""
    used_us: dict[str, list[float]] = {"with": [], "without": []}
    for turn in range(TURNS):
        commits = [
            [(row, _attempt(row, (turn + 1) * 60_000)) for row in range(first, first + tasks)]
            for first in range(turn * COMMITS * tasks + 1, (turn + 1) * COMMITS * tasks + 1, tasks)
        ]
        for how, samples in used_us.items():
            with (
                closing(HistoryFile(home / f"history-{tasks}-{how}.db")) as file,
                nullcontext() if how == "with" else patch.object(SumTables, "count", lambda *_: None),
            ):
                began = time.process_time()
                for rows in commits:
                    file.write(rows, ())
                samples.append((time.process_time() - began) * 1e6 / COMMITS / tasks)
    return BenchRow(
        f"storing the attempts of single tasks, {tasks} in a commit",
        f"for each task {median(used_us['with']):.1f} µs of processor time, "
        f"{median(used_us['without']):.1f} without the sums for charts",
        {how: rounded(samples) for how, samples in used_us.items()},
    )


def _attempt(row: int, at_ms: int) -> Attempt:
    head = ids_of([row]), "default", f"past.handler{row % HANDLERS}", "n1", row, 1
    return Attempt(*head, at_ms, at_ms, at_ms, Ending.DONE, ready_ms=at_ms - 3, run_us=50)
