"""The rules for values with slow steps, moving partitions and late writes (tests/support/value_storm.py)."""

from __future__ import annotations

import pytest

from oncekeeper.chaos.simulation.mutants.plant import edit
from oncekeeper.chaos.simulation.mutants.planted import BY_NAME
from oncekeeper.node.coordinator.scheduling.lanes import Lanes
from oncekeeper.node.coordinator.waiting.value_holders import ValueHolders
from tests.support.searches import tries
from tests.support.value_storm import Storm

PLANTS = {
    name: BY_NAME[name].put_in
    for name in (
        "stored-tail-goes-first",
        "stored-line-overtaken",
        "stored-tail-forgotten",
        "reservation-ignored",
        "absent-task-overtaken",
    )
} | {
    "carried-rule-ignored": edit(Lanes, "rule_of", "if carried:", "if False:"),
    "old-rule-kept": edit(ValueHolders, "poll", "self._new_rule(permit)", "None"),
    "holder-not-sought": edit(ValueHolders, "poll", "self._seek(permit, now_ms)", "pass"),
}


def run_storms(seeds):
    for seed in seeds:
        print("seed", seed)
        Storm(seed).run()


@pytest.mark.parametrize("seed", [*range(tries(12)), 1288])  # 1288: a stored debounce gets shorter
def test_order_and_exclusion_hold_and_no_task_waits_for_a_sweep(seed):
    Storm(seed).run()


@pytest.mark.nightly
@pytest.mark.parametrize("first", range(0, 2_000, 100))
def test_the_same_holds_in_many_storms(first):
    run_storms(range(first, first + 100))


@pytest.mark.nightly
@pytest.mark.parametrize("name", PLANTS)
def test_a_storm_finds_the_planted_bug(name):
    with PLANTS[name](), pytest.raises(AssertionError, match=r"overtaken|overlap|between|wait in vain"):
        run_storms(range(300))
