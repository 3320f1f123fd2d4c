"""The rules for values with slow steps, moving partitions and late writes (tests/support/value_storm.py)."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from oncekeeper.chaos.simulation.mutants.plant import edit
from oncekeeper.chaos.simulation.mutants.planted import BY_NAME
from oncekeeper.dedup.ids import ids_of
from oncekeeper.log import delay_port, reservations
from oncekeeper.node.coordinator.scheduling.lanes import Lanes
from oncekeeper.node.coordinator.waiting import value_lines
from oncekeeper.node.coordinator.waiting.value_holders import ValueHolders
from oncekeeper.raft.ledger.commands import Cancel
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


@pytest.mark.parametrize(
    "seeds", [range(tries(12)), pytest.param(range(12, 120), marks=pytest.mark.nightly)], ids=["few", "many"]
)
def test_values_with_the_same_number_keep_their_orders_and_are_never_merged(monkeypatch, seeds):
    for module in (reservations, value_lines):
        monkeypatch.setattr(module, "when_admitted", lambda key: delay_port.WHEN_ADMITTED_MS)
    run_storms(seeds)


def test_no_task_is_lost_if_a_node_stores_its_retry_while_its_replica_shows_it_as_cancelled():
    stored = 0
    for seed in range(6):
        storm = Storm(seed)
        storm.delayed = storm.dependent = 0
        storm.calm_down()
        while len(storm.tasks) < 12:
            storm.put()
        storm.propose((cancel := Cancel(ids_of(storm.tasks), "a person"),))
        cancelled_at = len(storm.entries)
        for task_id in cancel.ids:
            storm.rejoined.add(task_id)
            storm.revive(task_id)
        for node in storm.nodes.values():
            node.do_only("Read", "LoadLines")
            stored += len(node.writing)
            with patch.object(storm, "entries", storm.entries[:cancelled_at]):
                node.apply_all()
            node.do_only("Defer")
            node.commit()
            node.do_only("commit")
        storm.calm_down()
        storm.check_end()
        assert {storm.state(each) for each in storm.tasks} == {"executed"}
    assert stored


@pytest.mark.nightly
@pytest.mark.parametrize("first", range(0, 2_000, 100))
def test_the_same_holds_in_many_storms(first):
    run_storms(range(first, first + 100))


@pytest.mark.nightly
@pytest.mark.parametrize("name", PLANTS)
def test_a_storm_finds_the_planted_bug(name):
    with PLANTS[name](), pytest.raises(AssertionError, match=r"overtaken|overlap|between|wait in vain"):
        run_storms(range(300))
