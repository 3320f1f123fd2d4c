"""Plays a scenario with workflows again and again, and kills a worker at another place each time.

The places are the start and the end of every task, also of those that only move a run on, and each line of a step.
"""

from __future__ import annotations

import copy
import os
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from oncekeeper.chaos.testing.crashes import WorkerDied
from oncekeeper.chaos.testing.memory_cluster import InMemoryCluster
from oncekeeper.chaos.testing.steps import Place
from oncekeeper.context import CurrentTask
from oncekeeper.raised.reading import one_line

Scenario = Callable[[InMemoryCluster], object]
_Visit = tuple[str, int]
"""A place, and how often it has been reached."""
_SHOWN_MAX = 5


class RunCrashReport(NamedTuple):
    """``tried``: at how many places a worker was killed. ``failures``: what has gone wrong, a text for each
    place."""

    tried: int
    failures: list[str]

    def __str__(self) -> str:
        head = f"the scenario ended otherwise after {len(self.failures)} of {self.tried} crashes"
        return "\n".join([head, *(f"- {each}" for each in self.failures[:_SHOWN_MAX])])


def crash_everywhere(scenario: Scenario, places_max: int) -> RunCrashReport:
    expected, places = _play(scenario, kill_at=None)
    if isinstance(expected, Exception):
        raise expected
    if (again := _play(scenario, kill_at=None)[0]) != expected:
        raise ValueError(
            f"without any crash, the scenario returned {expected!r}, and then {again!r}: "
            "it must undo its effects when it begins, and return nothing random"
        )
    count = min(len(places), places_max)
    failures = []
    for number in (at * len(places) // count for at in range(count)):
        if (outcome := _play(scenario, places[number])[0]) != expected:
            ended = (
                one_line(outcome)
                if isinstance(outcome, Exception)
                else f"it returned {outcome!r}, not {expected!r}"
            )
            failures.append(f"{places[number][0]}: {ended}")
    return RunCrashReport(count, failures)


def _play(scenario: Scenario, kill_at: _Visit | None) -> tuple[object, list[_Visit]]:
    """Returns what the scenario has returned or raised, and the places that it has passed."""
    places: list[_Visit] = []
    visits = Counter[str]()

    def arrive(task: CurrentTask, place: Place) -> None:
        where = (
            f"before {os.path.basename(place.file)}:{place.line}" if place.file else f"at its {place.kind}"
        )
        visits[text := f"{task.handler} killed {where}"] += 1
        places.append((text, visits[text]))
        if places[-1] == kill_at:
            raise WorkerDied

    with InMemoryCluster() as cluster:
        cluster._crashes.on_place = arrive
        try:
            return copy.deepcopy(scenario(cluster)), places  # the next play may change what it has returned
        except Exception as error:  # noqa: BLE001 - it is the outcome of this crash
            return error, places
