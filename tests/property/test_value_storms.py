"""The rules for values with slow steps, moving partitions and late writes (tests/support/value_storm.py)."""

from __future__ import annotations

import re
from unittest.mock import patch

import pytest

from oncekeeper.chaos.simulation.mutants.plant import returns, swap
from oncekeeper.chaos.simulation.mutants.planted import BY_NAME
from oncekeeper.dedup.ids import ids_of
from oncekeeper.log import delay_port, reservations
from oncekeeper.message.value_keys import value_keys
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.scheduling import lanes
from oncekeeper.node.coordinator.waiting import value_lines
from oncekeeper.node.coordinator.waiting.value_holders import ValueHolders
from oncekeeper.node.coordinator.waiting.value_loads import ValueLoads
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.commands import Admit, Cancel, Claim, Result, Settle, Settlement
from tests.support.searches import tries
from tests.support.seeds import divided, nightly, seed_that_finds
from tests.support.value_storm import STEPS, Storm

HOUR_MS = 3_600_000
PLANTS = {
    name: BY_NAME[name].put_in
    for name in (
        "stored-tail-goes-first",
        "stored-line-overtaken",
        "stored-tail-forgotten",
        "tail-overtaken",
        "reservation-ignored",
        "strays-not-awaited",
    )
} | {
    "carried-rule-ignored": swap(lanes, "rule_in_force", lambda declared, carried: declared),
    "old-rule-kept": returns(ValueHolders, "_new_rule", None),
    "holder-not-sought": returns(ValueHolders, "_seek", None),
}
FIRST = {
    "stored-tail-goes-first": 17,
    "stored-line-overtaken": 1,
    "reservation-ignored": 52,
    "strays-not-awaited": 2,
    "carried-rule-ignored": 11,
    "tail-overtaken": 19,
    "holder-not-sought": 4,
}
"""Which seed finds a planted bug at present, if it is not seed 0."""


def run_storms(seeds):
    for seed in seeds:
        print("seed", seed)
        Storm(seed).run()


@pytest.mark.thinned(3)
@pytest.mark.parametrize("seed", [*range(tries(12)), 1288])  # 1288: a stored debounce gets shorter
def test_order_and_exclusion_hold_and_no_task_waits_for_a_sweep(seed):
    Storm(seed).run()


@pytest.mark.parametrize("seeds", [range(tries(12)), *divided(12, 18, 120)], ids=str)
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


def one_value(kind):
    """Returns a calm storm with one node, the node, and a function that submits one task."""
    storm = next(each for each in map(Storm, range(0, 400, 2)) if (each.kind, len(each.names)) == (kind, 1))
    storm.delayed = storm.dependent = storm.keyed = storm.strays = 0
    storm.partitions = storm.accounts = 1
    storm.calm_down()

    def put():
        with patch.object(storm.random, "choice", lambda items: items[0]):
            storm.put()
        return [*storm.tasks][-1]

    return storm, storm.nodes["n1"], put


def test_a_retried_task_is_not_overtaken_because_a_replica_still_shows_its_permit_from_before_the_cancel():
    storm, node, put = one_value("debounce")
    first = put()
    node.do_only(*STEPS)
    assert first in node.replica.values.permits
    storm.propose((Cancel(ids_of([first]), "a person"),))
    storm.revive(first)
    second = put()
    node.do_only("Read", "LoadLines", "propose")
    storm.calm_down()
    assert [task_id for task_id, _ in storm.started] == [first, second]


def test_a_retried_task_is_not_overtaken_while_its_node_asks_whether_it_is_still_cancelled():
    def retry_and_submit():
        storm, node, put = one_value("order behind dead letters")
        node.feed(m.Assigned({}))
        first = put()
        storm.propose((Cancel(ids_of([first]), "a person"),))
        node.apply_all()
        storm.revive(first)
        second = put()
        node.assign()
        node.do_only("Read", "LoadLines", "propose")
        storm.calm_down()
        assert [task_id for task_id, _ in storm.started] == [first, second]

    retry_and_submit()
    # The storms hardly ever find this bug: they do not judge the order of a task that was cancelled and retried.
    with BY_NAME["absent-task-overtaken"].put_in(), pytest.raises(AssertionError, match="overtaken"):
        retry_and_submit()


def test_a_holder_is_found_behind_another_task_in_the_partition_to_which_it_was_forwarded():
    storm, node, put = one_value("order behind dead letters")
    node.feed(m.Assigned({}))
    other = put()
    holder = put()
    storm.rejoined.add(holder)
    task = storm.tasks[holder]
    rule = storm.rule(holder)
    storm.propose((Admit(task.ids, task.handler, rule, *value_keys(rule, "", task.bodies), 1, (0,), ()),))
    node.assign()
    node.do_only("Read", "LoadLines", "Defer")
    with patch.object(ValueLoads, "_sweep", lambda *_: None):
        storm.calm_down()
    assert [task_id for task_id, _ in storm.started] == [holder, other]


def test_a_holder_is_found_that_got_its_permit_late_and_waits_for_the_task_behind_it():
    storm, node, put = one_value("order behind dead letters")
    parent = put()
    storm.dependent = 1
    holder = put()
    storm.rejoined.add(holder)
    node.do_only("Read", "LoadLines", "Defer")
    task = storm.tasks[holder]
    rule = storm.rule(holder)
    storm.propose((Admit(task.ids, task.handler, rule, *value_keys(rule, "", task.bodies), 0, (1,), ()),))
    storm.calm_down()
    assert [task_id for task_id, _ in storm.started] == [holder, parent]


def test_a_dependent_leaves_no_row_if_it_is_cancelled_while_a_lagging_node_stores_it():
    storm, node, put = one_value("order behind dead letters")
    put()
    storm.dependent = 1
    dependent = put()
    node.do_only("Read")
    storm.propose((Cancel(ids_of([dependent]), "a person"),))
    node.do_only("Defer")
    assert storm.log.delays.find(dependent)
    node.do_only("Confirm")
    node.commit()
    node.do_only("commit")
    assert not storm.log.delays.find(dependent)


def unread_holder(kind, delayed=0):
    """Returns a storm whose node has no partitions, the node, and a task for which a former owner got a permit."""
    storm, node, put = one_value(kind)
    node.feed(m.Assigned({}))
    storm.delayed = delayed
    task = storm.tasks[holder := put()]
    rule = storm.rule(holder)
    (key,) = value_keys(rule, task.handler, task.bodies)
    times = (storm.wall_ms,) if rule.debounce_ms else ()
    storm.propose((Admit(task.ids, task.handler, rule, key, 0, (0,), times),))
    return storm, node, task


def attempt(storm, node, task, result, delay_ms=0):
    ((span,),) = (each.spans for each in storm.propose((Claim(node.session, task.ids),)))
    assert span.outcome is Outcome.GRANTED
    storm.propose((Settle(node.session, (Settlement(span.fence, task.ids, result, delay_ms),)),))
    node.apply_all()


@pytest.mark.parametrize(
    ("kind", "was_claimed"), [("unique", False), ("debounce", False), ("debounce", True)]
)
def test_a_holder_does_not_wait_for_a_row_with_the_time_of_an_older_rule(kind, was_claimed):
    storm, node, task = unread_holder(kind)
    if was_claimed:
        attempt(storm, node, task, Result.RELEASED)
    storm.log.delays.defer([delay_port.Deferral(0, 0, storm.wall_ms + HOUR_MS, delay_port.RUN, task)])
    storm.log.commit({0: 1})
    node.assign()
    storm.calm_down()
    assert [task_id for task_id, _ in storm.started] == [*task.ids]


def test_a_near_retry_is_not_late_because_a_node_with_a_fast_clock_has_stored_it():
    storm, node, task = unread_holder("order", delayed=1)
    attempt(storm, node, task, Result.RETRY, 500)
    storm.wall_ahead_ms = HOUR_MS
    node.assign()
    node.do_only("Read", "Defer")
    assert storm.log.delays.find(*task.ids)
    storm.wall_ahead_ms = 0
    storm.calm_down()
    assert [task_id for task_id, _ in storm.started] == [*task.ids]


@pytest.mark.parametrize("first", nightly({0}, range(0, 2_000, 20)))
def test_the_same_holds_in_many_storms(first):
    run_storms(range(first, first + 20))


@pytest.mark.nightly
@pytest.mark.parametrize("name", PLANTS)
def test_a_storm_finds_the_planted_bug(name):
    def finds(seed):
        try:
            Storm(seed).run()
        except AssertionError as error:
            if not re.search("overtaken|overlap|between|wait in vain", str(error)):
                raise
            return True
        return False

    with PLANTS[name]():
        seed_that_finds(finds, range(300), FIRST.get(name))
