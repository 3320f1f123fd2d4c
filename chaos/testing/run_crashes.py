"""Plays a scenario with workflows again and again, and kills a worker at another place each time. Then it
cancels the scenario's runs at each of these places.

The places are the start and the end of every task, also of those that only move a run on, and each line of a step.
"""

from __future__ import annotations

import copy
import os
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from oncekeeper.chaos.testing.cancel_judge import CancelJudge
from oncekeeper.chaos.testing.crashes import WorkerDied
from oncekeeper.chaos.testing.memory_cluster import InMemoryCluster
from oncekeeper.chaos.testing.steps import Place
from oncekeeper.context import CurrentTask
from oncekeeper.raised.reading import one_line

Scenario = Callable[[InMemoryCluster], object]
_Act = Callable[[InMemoryCluster], None]
_Visit = tuple[str, str, int]
"""A handler, a place in it, and how often it has been reached."""
_SHOWN_MAX = 5


class RunCrashReport(NamedTuple):
    """``tried``: at how many places a worker was killed. ``failures``: what has gone wrong, a text for each
    place. ``cancels``: at how many places the runs were cancelled."""

    tried: int
    failures: list[str]
    cancels: int = 0

    def __str__(self) -> str:
        head = f"the scenario ended otherwise after {len(self.failures)} of {self.tried} crashes"
        head += f" and {self.cancels} cancels" if self.cancels else ""
        return "\n".join([head, *(f"- {each}" for each in self.failures[:_SHOWN_MAX])])


def crash_everywhere(
    scenario: Scenario, places_max: int, undone: Callable[[], object] | None = None
) -> RunCrashReport:
    judge = CancelJudge(undone)
    expected, places = _play(scenario, None, _kill, judge.learn)
    if isinstance(expected, Exception):
        raise expected
    if (again := _play(scenario, None, _kill)[0]) != expected:
        raise ValueError(
            f"without any crash, the scenario returned {expected!r}, and then {again!r}: "
            "it must undo its effects when it begins, and return nothing random"
        )
    count = min(len(places), places_max)
    chosen = [places[at * len(places) // count] for at in range(count)]
    failures = []
    for visit in chosen:
        if (outcome := _play(scenario, visit, _kill)[0]) != expected:
            ended = (
                one_line(outcome)
                if isinstance(outcome, Exception)
                else f"it returned {outcome!r}, not {expected!r}"
            )
            failures.append(f"{visit[0]} killed {visit[1]}: {ended}")
    cancelled = chosen if judge.is_wanted else []
    for visit in cancelled:
        _play(scenario, visit, judge.cancel, judge.judge)
        failures += [f"a cancel in {visit[0]} {visit[1]}: {each}" for each in judge.faults]
    return RunCrashReport(count, failures, len(cancelled))


def _kill(_cluster: InMemoryCluster) -> None:
    raise WorkerDied


def _play(
    scenario: Scenario, strike_at: _Visit | None, strike: _Act, afterwards: _Act | None = None
) -> tuple[object, list[_Visit]]:
    """Returns what the scenario has returned or raised, and the places that it has passed."""
    places: list[_Visit] = []
    visits = Counter[tuple[str, str]]()

    def arrive(task: CurrentTask, place: Place) -> None:
        where = (
            f"before {os.path.basename(place.file)}:{place.line}" if place.file else f"at its {place.kind}"
        )
        visits[task.handler, where] += 1
        places.append((task.handler, where, visits[task.handler, where]))
        if places[-1] == strike_at:
            strike(cluster)

    with InMemoryCluster() as cluster:
        cluster._crashes.on_place = arrive
        try:
            outcome = copy.deepcopy(scenario(cluster))  # the next play may change what it has returned
        except Exception as error:  # noqa: BLE001 - it is the outcome of this crash
            outcome = error
        cluster._crashes.on_place = None
        if afterwards is not None:
            afterwards(cluster)
        return outcome, places
