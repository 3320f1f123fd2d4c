"""The nodes give an order to tasks whose submitter lacked the rule, and which stand in any partition."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from oncekeeper.dedup.ids import ids_of
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.log.delay_port import ENQUEUE
from oncekeeper.message.flows import with_flows
from oncekeeper.node.coordinator.base.messages import DelaysChanged
from oncekeeper.node.coordinator.base.settings import ValueSettings
from oncekeeper.node.coordinator.base.stray_search import StraySearch
from oncekeeper.node.coordinator.reading import Reading
from oncekeeper.node.coordinator.waiting import stray_notes, strays
from oncekeeper.node.coordinator.waiting.admissions import Admissions
from oncekeeper.node.coordinator.waiting.stray_notes import NOTED_MS
from oncekeeper.node.operations.reschedule import Rescheduled
from oncekeeper.raft.ledger.commands import Cancel, PutQueue
from tests.property.test_value_lines import ORDERED, TIGHT, ValueWorld, never_fails
from tests.support.coordinated import RescheduleCaller
from tests.support.searches import tries

DEBOUNCED = ValueRule("account", debounce_ms=1, debounce_max_ms=1)


def put_each(world, pers, value=7, **options):
    """Submits a task with each rule, a millisecond apart. No node is told."""
    ids = []
    with patch.object(world, "read"):
        for per in pers:
            world.now_ms += 1
            ids += world.put("app.book", [value], per=per, **options)
    return ids


def restart(world):
    world.now_ms += 1
    for name in list(world.nodes):
        world.start(name)


def searched_world(rule=ORDERED, **settings):
    """Returns a world whose nodes have found no strays, and do not search any more."""
    world = ValueWorld(1, {"app.book": rule}, **settings)
    world.put("app.book", [1])
    world.work(5)
    return world


@pytest.mark.thinned(2)
@pytest.mark.parametrize("settings", [{}, {"values": TIGHT}])
def test_tasks_without_the_rule_start_in_the_order_of_their_submits(monkeypatch, settings):
    never_fails(monkeypatch)
    world = searched_world(**settings)
    ids = put_each(world, [""] * 20) + world.put("app.book", [7] * 300, per="")
    world.check_end()
    assert world.starts_of(7) == ids


def test_so_do_those_with_and_without_it_that_were_submitted_while_the_nodes_were_down(monkeypatch):
    never_fails(monkeypatch)
    world = searched_world()
    for node in world.nodes.values():
        node.kill()
    ids = put_each(world, ["", "", ORDERED.text, ORDERED.text, ""] * 3)
    restart(world)
    world.check_end()
    assert world.starts_of(7) == ids


@pytest.mark.parametrize("rule", [ORDERED, DEBOUNCED])
def test_a_new_rule_orders_the_tasks_that_were_waiting_before_it(monkeypatch, rule):
    never_fails(monkeypatch)
    world = ValueWorld(1, {"app.book": SimpleNamespace(text="")})
    world.propose((PutQueue("default", True),))
    ids = put_each(world, [""] * 12)
    world.work(3)
    assert sum(world.log.delays.counts().values()) == 12
    world.handlers["app.book"] = replace(world.handlers["app.book"], per=rule.text)
    restart(world)
    ids += put_each(world, [rule.text] * 3)
    world.work(3)
    world.propose((PutQueue("default", False),))
    world.check_end()
    starts = world.starts_of(7)
    assert (starts, starts[-1]) == (ids if rule.ordered else sorted(starts), ids[-1])


@pytest.mark.parametrize("delay_ms", [1_900, 5_000])
@pytest.mark.parametrize("pers", [[""], ["", ORDERED.text]])
def test_delayed_tasks_start_in_order_and_hold_back_no_task_before_their_time(monkeypatch, delay_ms, pers):
    never_fails(monkeypatch)
    world = searched_world()
    delayed = put_each(world, pers * 6, due_ms=world.wall_ms + delay_ms)
    plain = put_each(world, pers * 2)
    world.work(15)
    world.check_end()
    assert world.starts_of(7) == plain + delayed


def test_a_task_that_is_enqueued_soon_after_its_submit_passes_no_earlier_one(monkeypatch):
    never_fails(monkeypatch)
    world = searched_world()
    for node in world.nodes.values():
        node.kill()
    put_each(world, [""] * 12, due_ms=world.wall_ms + 5_000, then=ENQUEUE)
    plain = put_each(world, [""] * 12)
    late = put_each(world, [""] * 12, due_ms=world.wall_ms + 100, then=ENQUEUE)
    world.now_ms += 5_000
    restart(world)
    world.work(15)
    world.check_end()
    starts = [each for each in world.starts_of(7) if each in plain + late]
    assert (starts[:12], sorted(starts[12:])) == (plain, late)


@pytest.mark.parametrize("pers", [[""], ["", ORDERED.text]])
def test_dependents_start_in_order_and_hold_back_no_task_while_they_wait(monkeypatch, pers):
    never_fails(monkeypatch)
    world = searched_world()
    parent = world.put("app.book", [1], due_ms=world.wall_ms + 5_000)
    dependents = put_each(world, pers * 6, after=ids_of(parent))
    plain = put_each(world, pers * 2)
    world.work(15)
    world.check_end()
    assert world.starts_of(7) == plain + dependents


@pytest.mark.parametrize("pers", [[""], ["", ORDERED.text]])
def test_so_do_dependents_of_a_whole_flow(monkeypatch, pers):
    never_fails(monkeypatch)
    world = searched_world()
    parent = ids_of(world.put("app.book", [1], due_ms=world.wall_ms + 5_000))
    dependents = put_each(world, pers * 6, after=with_flows(parent, parent))
    plain = put_each(world, pers * 2)
    world.work(15)
    assert world.starts_of(7) == plain
    world.check_end()
    assert world.starts_of(7) == plain + dependents


def test_a_task_that_was_just_rescheduled_to_the_present_is_not_passed(monkeypatch):
    never_fails(monkeypatch)
    world = searched_world()
    (delayed,) = put_each(world, [""], due_ms=world.wall_ms + 60_000)
    world.work(3)
    world.propose((PutQueue("default", True),))
    later = put_each(world, [""] * 4)
    world.work(3)
    assert RescheduleCaller(world).reschedule(delayed, world.wall_ms) == Rescheduled()
    world.propose((PutQueue("default", False),))
    world.check_end()
    assert world.starts_of(7) == [delayed, *later]


@pytest.mark.parametrize("value", range(4))
def test_a_debounced_task_that_was_just_rescheduled_does_not_replace_a_newer_one(monkeypatch, value):
    never_fails(monkeypatch)
    world = searched_world(DEBOUNCED, nodes=1)
    with patch.object(Admissions, "_take", return_value=0):  # as behind a backlog
        put_each(world, [DEBOUNCED.text], value)
        (delayed,) = put_each(world, [""], value, due_ms=world.wall_ms + 60_000)
        (newest,) = put_each(world, [DEBOUNCED.text], value)
        world.work(3)
        assert RescheduleCaller(world).reschedule(delayed, world.wall_ms) == Rescheduled()
        world.work(2)
    world.check_end()
    assert world.starts_of(value)[-1] == newest


def test_a_stream_of_reschedules_does_not_keep_tasks_behind_a_delayed_one(monkeypatch):
    never_fails(monkeypatch)
    world = searched_world()
    put_each(world, [""], due_ms=world.wall_ms + 60_000)
    world.work(3)
    later = put_each(world, [""] * 3)
    searched = strays.Strays.searched

    def overtaken(self, *given):
        self.rescheduled()
        searched(self, *given)

    monkeypatch.setattr(strays.Strays, "searched", overtaken)
    for node in world.nodes.values():
        node.feed(DelaysChanged(frozenset({0})))
    world.work(100)
    assert world.starts_of(7) == later


def test_a_long_delay_keeps_its_order_although_all_nodes_restart_meanwhile(monkeypatch):
    never_fails(monkeypatch)
    world = searched_world()
    monkeypatch.setattr(stray_notes, "NOTED_MS", 4_000)
    due_ms = world.wall_ms + 15_000
    ids = put_each(world, ["", ORDERED.text] * 4, due_ms=due_ms)
    world.work(3)
    restart(world)
    world.check_end()
    assert world.starts_of(7) == ids


def test_a_task_without_a_time_has_that_of_the_log(monkeypatch):
    never_fails(monkeypatch)
    world = searched_world()
    monkeypatch.setattr(world.log, "_clock_ms", lambda: world.wall_ms)
    ids = []
    for _ in range(9):
        world.now_ms += 1
        ids += world.submit_keys("app.book", [world.random.randbytes(16)])
    world.value_of |= dict.fromkeys(ids, None)
    world.read()
    world.check_end()
    assert world.starts_of(None) == ids


def test_a_line_goes_on_when_the_task_of_another_partition_is_cancelled_before_its_turn(monkeypatch):
    never_fails(monkeypatch)
    world = searched_world()
    world.propose((PutQueue("default", True),))
    first, second = put_each(world, ["", ""])
    world.work(3)
    world.propose((Cancel(ids_of([first]), "ann"), PutQueue("default", False)))
    world.work(3)
    assert world.starts_of(7) == [second]


@pytest.mark.parametrize("seed", range(tries(8)))
def test_all_tasks_run_whatever_the_clocks_of_their_submitters_show(monkeypatch, seed):
    never_fails(monkeypatch)
    world = ValueWorld(seed, {"app.book": ORDERED}, values=TIGHT)
    draw = world.random
    for _ in range(40):
        per = draw.choice(("", ORDERED.text))
        due_ms = draw.choice((0, 0, 0, world.wall_ms + 300))
        world.put(
            "app.book", [draw.randrange(2)], per=per, submitted_ms=draw.randrange(1, 999), due_ms=due_ms
        )
        world.shake(3, 0.01)
    world.check_end()
    assert len(world.effects) == 40


def test_nodes_do_not_search_while_all_submitters_know_the_rule(monkeypatch):
    never_fails(monkeypatch)
    world = searched_world(nodes=1)
    with patch.object(StraySearch, "step", autospec=True, side_effect=StraySearch.step) as step:
        for per, searches in (ORDERED.text, False), ("", True), (ORDERED.text, True):
            step.reset_mock()
            put_each(world, [per])
            world.work(2)
            assert step.called is searches
        for _ in range(NOTED_MS // 500 + 1):
            world.pass_time(500)
        step.reset_mock()
        put_each(world, [ORDERED.text])
        world.work(2)
    assert (step.called, len(world.starts_of(7))) == (False, 4)


@pytest.mark.parametrize("is_paused", [False, True])
@pytest.mark.parametrize("seed", range(tries(8)))
def test_tasks_keep_their_order_if_their_handler_gets_another_queue(seed, is_paused):
    world = ValueWorld(seed, {"app.flaky": ORDERED}, values=TIGHT if seed % 2 else ValueSettings())
    if seed % 4 > 1:
        world.served["n1"] = frozenset({"new"})
        world.start("n1")
    world.propose((PutQueue("default", is_paused),))
    ids = world.put("app.flaky", [7] * 20)
    world.shake(20, 0.01)
    world.handlers["app.flaky"] = replace(world.handlers["app.flaky"], queue="new")
    restart(world)
    ids += world.put("app.flaky", [7] * 20, queue="new")
    world.shake(100, 0.01)
    world.propose((PutQueue("default", False),))
    world.check_end()
    starts = world.starts_of(7)
    assert (starts, set(starts)) == (sorted(starts), set(ids))


@pytest.mark.parametrize("rule", [ORDERED, ValueRule("account", 1)])
def test_a_task_that_is_forwarded_to_a_node_before_the_news_of_its_permit_starts_at_once(monkeypatch, rule):
    never_fails(monkeypatch)
    world = searched_world(rule)
    world.served["n1"] = frozenset({"other"})
    restart(world)
    world.work(5)
    permits = world.ledger.values.permits
    was_read = Reading.was_read

    def read_with_lag(reading, event):
        with patch.dict(permits, clear=True):
            was_read(reading, event)

    monkeypatch.setattr(Reading, "was_read", read_with_lag)
    ids = put_each(world, [""] * 12)
    world.work(40)
    starts = world.starts_of(7)
    assert (starts if rule.ordered else sorted(starts)) == ids
