"""The list of all scenarios. Their numbers are those in docs/internals/invariants.md."""

from __future__ import annotations

from types import ModuleType

from oncekeeper.chaos.harness.set_ups import SetUp
from oncekeeper.chaos.scenarios import (
    contention,
    crashes,
    database_faults,
    disks,
    handlers,
    network,
    pauses,
    platforms,
    sharing,
    strangers,
)
from oncekeeper.chaos.scenarios.run import Scenario


def scenarios_in(*modules: ModuleType) -> list[Scenario]:
    return [each for module in modules for each in vars(module).values() if isinstance(each, Scenario)]


CATALOG: dict[str, Scenario] = {
    each.name: each
    for each in sorted(
        (
            *scenarios_in(network, crashes, disks, handlers, contention, pauses, platforms, sharing),
            *strangers.CROWDS,
            database_faults.DATABASE_FAULTS,
        ),
        key=lambda one: one.number,
    )
}
SETS = ("all", "smoke")
MERGED = {
    **dict.fromkeys(("killed-before-claim", "killed-after-claim", "killed-after-settle"), "killed-at-steps"),
    **dict.fromkeys(("killed-in-effect", "killed-after-effect"), "killed-around-effect"),
}
"""Maps names of scenarios in release 107214b7 to the scenarios that now contain their faults."""


def chosen(name: str, set_up: SetUp = SetUp.RAFT) -> list[Scenario]:
    """Returns the scenario or the set of scenarios with this name, as far as they are for the set-up. Raises
    KeyError if there is none."""
    named = CATALOG.values() if name in SETS else [CATALOG[MERGED.get(name, name)]]
    return [each for each in named if set_up in each.set_ups and (each.smoke or name != "smoke")]
