"""The list of all scenarios. Their numbers are those in docs/internals/invariants.md."""

from __future__ import annotations

from types import ModuleType

from oncekeeper.chaos.scenarios import contention, crashes, disks, handlers, network, pauses, strangers
from oncekeeper.chaos.scenarios.run import Scenario


def scenarios_in(*modules: ModuleType) -> list[Scenario]:
    return [each for module in modules for each in vars(module).values() if isinstance(each, Scenario)]


CATALOG: dict[str, Scenario] = {
    each.name: each
    for each in sorted(
        (*scenarios_in(network, crashes, disks, handlers, contention, pauses), *strangers.CROWDS),
        key=lambda one: one.number,
    )
}
SETS = ("all", "smoke")
MERGED = {
    **dict.fromkeys(("killed-before-claim", "killed-after-claim", "killed-after-settle"), "killed-at-steps"),
    **dict.fromkeys(("killed-in-effect", "killed-after-effect"), "killed-around-effect"),
}
"""Maps names of scenarios in release 107214b7 to the scenarios that now contain their faults."""


def chosen(name: str) -> list[Scenario]:
    """Returns the scenario or the set of scenarios with this name. Raises KeyError if there is none."""
    if name == "all":
        return list(CATALOG.values())
    if name == "smoke":
        return [each for each in CATALOG.values() if each.smoke]
    return [CATALOG[MERGED.get(name, name)]]
