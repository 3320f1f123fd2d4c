"""Draws the database's faults, plays them one after the other, and sums up."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial

from oncekeeper.chaos.harness.waiting import NotInTime
from oncekeeper.chaos.managed import hiccups, restores
from oncekeeper.chaos.managed.judge import LostTime
from oncekeeper.chaos.managed.production import Production
from oncekeeper.chaos.recording import events as h
from oncekeeper.chaos.strike_and_heal import now_ns

_SINGLE: tuple[Callable[[Production], LostTime | None], ...] = (
    hiccups.outage,
    hiccups.outage_during_drain,
    hiccups.blocked_commits,
    hiccups.read_only,
    hiccups.all_links_silent,
    hiccups.some_links_silent,
    hiccups.routine_work,
    hiccups.password_and_deploy,
    hiccups.password_and_restart,
    hiccups.staging_copy,
    restores.synchronous_failover,
)
_WAYS = {"": True, "_without_containers": False}
FAULTS: dict[str, Callable[[Production], LostTime | None]] = {
    **{fault.__name__: fault for fault in _SINGLE},
    **{f"switchover{way}": partial(restores.switchover, has_containers=has) for way, has in _WAYS.items()},
    **{
        f"{backup.__name__}{way}": partial(restores.restore, back_up=backup, has_containers=has)
        for backup in restores.BACKUPS
        for way, has in _WAYS.items()
    },
}


def drawn(seed: int, duration_s: float) -> Iterator[str]:
    """Yields names of faults until the time is over. None comes again before all have come."""
    draw = random.Random(seed)
    until = time.monotonic() + duration_s
    while True:
        for name in draw.sample(list(FAULTS), len(FAULTS)):
            yield name
            if time.monotonic() > until:
                return


def play_faults(production: Production, names: Iterable[str], history: h.History) -> list[str]:
    """Returns notes on the run. What went wrong is in ``production.wrong``, each with the name of its fault."""
    notes = []
    name = "the start"
    try:
        production.begin()
        for name in names:
            notes.append(_play_one(production, name, history))
        name = "the end"
        production.end()
    except NotInTime as error:
        production.wrong.append(f"{name}: {error}")
    return [*notes, _sum_up(production, history)]


def _play_one(production: Production, name: str, history: h.History) -> str:
    began = time.monotonic()
    before = production.totals.copy()
    first = len(production.wrong)
    history.faults.append(h.Fault(now_ns(), "FAULT", name))
    lost = FAULTS[name](production)
    history.faults.append(h.Fault(now_ns(), "HEAL", name))
    production.settle(lost)
    production.wrong[first:] = [f"{name}: {each}" for each in production.wrong[first:]]
    more = production.totals - before
    return (
        f"{name}: {time.monotonic() - began:.0f} s; {more['resolved']} tasks waited for a person, "
        f"{more['excused']} were lost with the database's commits, or skipped"
    )


def _sum_up(production: Production, history: h.History) -> str:
    """Also adds the tasks to the history, with their numbers as ids."""
    tasks = production.shop.tasks.values()
    for task in tasks:
        is_acknowledged = task.answered_ns is not None
        history.submitted[task.number] = h.Submitted(
            task.number, "", is_acknowledged, task.asked_ns, task.due_ns, task.answered_ns or 0, task.handler
        )
        history.starts += [h.Started(task.number, 0, 0, each) for each in task.starts_ns]
        history.effects += [h.Effect(task.number, 0, 0, each) for each in task.effects_ns]
    return (
        f"{sum(task.answered_ns is not None for task in tasks):,} tasks were acknowledged, "
        f"{sum(len(task.effects_ns) > 1 for task in tasks)} took effect twice, and "
        f"{production.totals['results']:,} results were compared. A container had at most "
        f"{production.platform.connections_max:.1f} connections on average"
    )
