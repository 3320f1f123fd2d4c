"""Counts the effects of a case, and computes its figures from what the machines have written down."""

from __future__ import annotations

import heapq
import itertools
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from oncekeeper.chaos.bench.busy.notes import Sleep


class SleepRun(NamedTuple):
    """One effect. The times are those of the monotonic clock."""

    machine: str
    ended_s: float
    case: str
    number: int
    started_s: float


def what_is_wrong(tasks: Sequence[Sleep], runs: Sequence[SleepRun]) -> str:
    """Returns "" if each task has run once, and each task of an account after the one before it."""
    counts = Counter(run.number for run in runs)
    lost = sum(not counts[task.number] for task in tasks)
    twice = sum(count > 1 for count in counts.values())
    if lost or twice:
        return f"of {len(tasks)} tasks, {lost} have not run, and {twice} have run more than once"
    by_number = {run.number: run for run in runs}
    ended_s: dict[str, float] = {}
    for task in (task for task in tasks if task.account):
        run = by_number[task.number]
        if run.started_s < ended_s.get(task.account, 0.0):
            return f"task {task.number} has started before an earlier task of its account had ended"
        ended_s[task.account] = run.ended_s
    return ""


def perfect_s(tasks: Sequence[Sleep], slots: int) -> float:
    """Returns how long the tasks take if each free slot gets the oldest task that may start, at no cost."""
    waiting = list(tasks)
    running: list[tuple[float, str]] = []  # a heap of ends, each with its account
    now_s = 0.0
    while waiting or running:
        taken = {account for _, account in running if account}
        task = next((task for task in waiting if task.account not in taken), None)
        if task is not None and len(running) < slots:
            waiting.remove(task)
            heapq.heappush(running, (now_s + task.seconds, task.account))
        else:
            now_s, _ = heapq.heappop(running)
    return now_s


def busy_share(runs: Sequence[SleepRun], slots: int) -> float:
    """Returns the share of all slot time in which tasks ran, from the first start to the last. Until then there was
    a backlog."""
    first_s = min(run.started_s for run in runs)
    last_s = max(run.started_s for run in runs)
    return sum(min(run.ended_s, last_s) - run.started_s for run in runs) / (slots * (last_s - first_s))


def full_at_s(runs: Iterable[SleepRun], slots: int) -> float | None:
    """Returns when the runs of one machine first filled its slots; None if they never did."""
    changes = sorted(change for run in runs for change in ((run.started_s, 1), (run.ended_s, -1)))
    busy = itertools.accumulate(step for _, step in changes)
    return next((at_s for (at_s, _), count in zip(changes, busy, strict=True) if count >= slots), None)
