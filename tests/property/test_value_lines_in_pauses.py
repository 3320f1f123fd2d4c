"""The lines of values while a queue is paused."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from oncekeeper.dedup.ids import id_text, ids_of
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.log.locating import locate_one, stored_positions
from oncekeeper.message.value_keys import value_keys
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.settings import ValueSettings
from oncekeeper.node.coordinator.waiting import admissions
from oncekeeper.node.pools.events import AtWork
from oncekeeper.node.telemetry.node_counts import NodeCounts
from oncekeeper.node.views.attention.stalls import StallWatch
from oncekeeper.node.views.task.histories import TaskHistory
from oncekeeper.node.views.task.lookup import basic_facts
from oncekeeper.node.views.task.summary import summary
from oncekeeper.raft.ledger import value_table
from oncekeeper.raft.ledger.commands import Admit, Cancel, PutQueue
from tests.property.test_value_lines import ORDERED, TIGHT, ValueWorld, never_fails
from tests.property.test_value_lines_in_trouble import KafkaWorld
from tests.support.coordinated import PARTITIONS


@pytest.mark.parametrize("seed", [8, 55])
def test_accounts_keep_their_order_while_their_partitions_are_paused_and_change_owners(seed):
    world = KafkaWorld(seed, {"app.flaky": ORDERED}, values=TIGHT)
    draw = world.random
    for _ in range(20):
        world.put("app.flaky", [draw.choice((0, 0, 1, draw.randrange(9))) for _ in range(5)])
        world.propose((PutQueue("default", draw.random() < 0.6),))
        world.shake(30, 0.01)
        world.work(draw.choice((0, 3)))
    world.propose((PutQueue("default", False),))
    world.check_end()
    for value in set(world.value_of.values()):
        assert world.starts_of(value) == sorted(world.starts_of(value))


@pytest.mark.thinned(3)
@pytest.mark.parametrize("has_new_owners", [False, pytest.param(True, marks=pytest.mark.nightly)])
@pytest.mark.parametrize("has_permits_before", [pytest.param(False, marks=pytest.mark.nightly), True])
@pytest.mark.parametrize(
    "rule",
    [
        ORDERED,
        ValueRule("account", 1),
        ValueRule("account", 1, unique="waiting"),
        ValueRule("account", 1, unique="unfinished"),
        ValueRule("account", debounce_ms=200, debounce_max_ms=900),
    ],
    ids=lambda rule: rule.text,
)
def test_a_paused_queue_holds_back_no_other_value_in_another_queue(
    monkeypatch, rule, has_permits_before, has_new_owners
):
    """The paused tasks use up their room for permits, and for lines in memory."""
    never_fails(monkeypatch)
    settings = ValueSettings(ready_max=3, admitted_max=2, merging_max=2, sweep_rows=8)
    world = ValueWorld(1, {"app.book": rule}, nodes=2, values=settings)
    world.put("app.book", [0])
    world.work(12)
    if not has_permits_before:
        world.propose((PutQueue("default", True),))
    for _ in range(PARTITIONS):
        world.put("app.book", list(range(len(world.value_of), len(world.value_of) + 8)) * 2)
    for node in world.nodes.values():
        node.answer_all()
    world.propose((PutQueue("default", True),))
    world.work(3)
    running = {each for value in range(100, 116) for each in world.put("app.book", [value], queue="new")}
    if has_new_owners:
        for name in list(world.nodes):
            world.start(name)
    world.work(100)
    assert running <= set(world.effects)
    assert len(world.started) < len(world.value_of) - 8

    world.propose((PutQueue("default", False),))
    world.check_end()


def test_debounced_tasks_of_a_paused_queue_take_only_its_own_room_for_permits(monkeypatch):
    never_fails(monkeypatch)
    rule = ValueRule("account", debounce_ms=200, debounce_max_ms=900)
    world = ValueWorld(1, {"app.save": rule}, nodes=1, values=ValueSettings(merging_max=2))
    world.propose((PutQueue("new", True),))
    with patch.object(world, "read"):
        for value in range(24):
            world.put("app.save", [value])
            world.put("app.save", [value], queue="new")
    running = {each for value in range(100, 108) for each in world.put("app.save", [value])}
    world.work(60)
    assert running <= set(world.effects)
    assert len(world.ledger.values.permits) <= 2 * PARTITIONS

    world.propose((PutQueue("new", False),))
    world.check_end()


def test_each_partition_that_a_paused_queue_crowds_is_swept_for_the_other_queue(monkeypatch):
    never_fails(monkeypatch)
    settings = ValueSettings(ready_max=1, sweep_rows=2)
    world = ValueWorld(1, {"app.book": ORDERED}, nodes=1, values=settings)
    world.propose((PutQueue("default", True),))
    for value in range(12 * PARTITIONS):
        world.put("app.book", [value])
    world.work(3)
    with patch.object(world, "read"):
        running = {each for value in range(100, 116) for each in world.put("app.book", [value], queue="new")}
    for _ in range(120):
        world.work_for_a_moment()
        world.pass_time(900)
    assert running <= set(world.effects)

    world.propose((PutQueue("default", False),))
    world.check_end()


@pytest.mark.nightly
def test_the_lines_of_many_paused_queues_take_a_bounded_memory(monkeypatch):
    never_fails(monkeypatch)
    settings = ValueSettings(tasks_max=10, sweep_rows=1)
    world = ValueWorld(1, {"app.book": ORDERED}, nodes=1, values=settings)
    queues = ("a", "b", "c")
    for at, queue in enumerate(queues):
        world.propose((PutQueue(queue, True),))
        world.put("app.book", list(range(100 * at, 100 * at + 100)), queue=queue)
    world.work(10)
    assert sum(piece.count for piece in world.nodes["n1"].coordinator.in_hand()) < 100

    world.propose(tuple(PutQueue(queue, False) for queue in queues))
    world.check_end()


def test_rows_that_were_loaded_in_a_pause_are_found_again_when_their_partition_comes_back(monkeypatch):
    never_fails(monkeypatch)
    world = KafkaWorld(1, {"app.book": ORDERED}, nodes=1, values=TIGHT)
    node = world.nodes["n1"]
    ids = world.put("app.book", [7] * 12)
    node.answer_all()
    node.commit()
    while not any(isinstance(each, m.LoadLines) for each in node.late):
        node.work_one()
        node.answer_one()
    world.propose((PutQueue("default", True),))
    world.work(1)
    node.feed(m.Assigned({}, node.queues, costs=node.costs))
    node.assign()
    world.propose((PutQueue("default", False),))
    world.check_end()
    assert world.starts_of(7) == ids


def test_many_paused_queues_leave_permits_for_the_others(monkeypatch):
    never_fails(monkeypatch)
    monkeypatch.setattr(value_table, "PERMITS_MAX", 8 * PARTITIONS)
    monkeypatch.setattr(admissions, "PAUSED_PERMITS_MAX", 4 * PARTITIONS)
    rules = {"app.save": ValueRule("account", 1, unique="waiting"), "app.book": ORDERED}
    world = ValueWorld(1, rules, nodes=1, values=ValueSettings(merging_max=2))
    queues = "abcde"
    for at, queue in enumerate(queues):
        world.propose((PutQueue(queue, True),))
        world.put("app.save", list(range(100 * at, 100 * at + 30)), queue=queue)
        world.work(3)
    running = world.put("app.book", [999])
    world.work(12)
    assert world.starts_of(999) == running

    world.propose(tuple(PutQueue(queue, False) for queue in queues))
    world.check_end()


# --- an ordered value with tasks in a paused queue and in a running one -----------------------------------------


@pytest.fixture
def world(monkeypatch):
    never_fails(monkeypatch)
    world = ValueWorld(1, {"app.book": ORDERED}, nodes=1)
    world.propose((PutQueue("old", True),))
    return world


def work_for(world, seconds):
    for _ in range(seconds):
        world.work_for_a_moment()
        world.pass_time(900)


def store_lines(world):
    """Waits until idle lines have gone to the store."""
    work_for(world, 2)
    for _ in range(610):
        world.pass_time(1000)
    work_for(world, 2)
    assert world.log.delays.counts()


def cancel(world, ids):
    world.propose((Cancel(ids_of(ids), "a person"),))
    for task_id in ids:
        world.log.delays.drop(stored_positions(world.log, task_id))


def as_node(world):
    async def with_log(work):
        return work(world.log)

    return SimpleNamespace(ledger=world.ledger, with_log=with_log)


def why(world, task_id):
    found = locate_one(task_id, world.log)
    facts = basic_facts(as_node(world), task_id, found, TaskHistory(), world.handlers, world.wall_ms)
    return summary(asyncio.run(facts))[1]


def behind(task_id):
    return (
        f"It waits behind task {id_text(task_id)} for account=7, whose queue old is paused. "
        "It goes on after `oncekeeper queue resume old`."
    )


@pytest.mark.parametrize("is_stored", [False, True])
def test_why_names_the_earlier_task_in_the_paused_queue(world, is_stored):
    world.put("app.book", list(range(10, 30)), queue="old")
    cancelled, first, _ = world.put("app.book", [7, 7, 7], queue="old")
    (later,) = world.put("app.book", [7])
    work_for(world, 2)
    if is_stored:
        store_lines(world)
    cancel(world, [cancelled])
    assert why(world, later) == behind(first)


def test_why_names_the_pause_of_an_earlier_task_that_has_its_turn(world):
    (first,) = world.put("app.book", [7], queue="old")
    (later,) = world.put("app.book", [7])
    (entry,) = locate_one(first, world.log).entries
    (key,) = value_keys(ORDERED, "app.book", entry.batch.bodies)
    world.propose(
        (Admit(ids_of([first]), "app.book", ORDERED, key, entry.partition, (entry.offset,), queue="old"),)
    )
    assert why(world, later) == behind(first)


def test_why_names_no_paused_task_that_is_later_or_may_be_passed(world):
    other = world.put("app.book", [8], queue="old")
    world.put("app.book", [7], queue="old", due_ms=world.wall_ms + 3_600_000)
    world.put("app.book", [7], queue="old", after=ids_of(other))
    work_for(world, 2)
    with patch.object(world, "read"):
        (task_id,) = world.put("app.book", [7])
        world.put("app.book", [7], queue="old")
    assert why(world, task_id).startswith("It starts when a worker is free")


def test_a_task_behind_a_paused_one_is_not_stuck(world):
    world.put("app.book", [7], queue="old")
    world.put("app.book", [7])
    coordinator = world.nodes["n1"].coordinator
    watch = StallWatch(as_node(world), coordinator, NodeCounts(), lambda: AtWork(frozenset()), 2000)
    for _ in range(6):
        work_for(world, 1)
        asyncio.run(watch.scan(world.now_ms, world.wall_ms))
    assert watch.stalls == ()


@pytest.mark.parametrize("has_new_owner", [False, True])
@pytest.mark.parametrize("count", [1, 300])
def test_a_value_goes_on_when_its_paused_tasks_are_cancelled(world, count, has_new_owner):
    world.put("app.book", list(range(10, 30)), queue="old")
    paused = world.put("app.book", [7] * count, queue="old")
    later = world.put("app.book", [7, 7])
    if has_new_owner:
        store_lines(world)
        world.start("n1")
    work_for(world, 12)
    assert world.started == []
    cancel(world, paused)
    work_for(world, 12)
    assert [task_id for task_id, _ in world.started] == later

    world.propose((PutQueue("old", False),))
    world.check_end()


def test_a_paused_task_that_was_cancelled_holds_back_no_later_submit(world):
    paused = world.put("app.book", [7], queue="old")
    work_for(world, 2)
    cancel(world, paused)
    work_for(world, 12)
    later = world.put("app.book", [7])
    work_for(world, 12)
    assert world.starts_of(7) == later


def test_a_cancel_lets_no_task_pass_the_next_paused_one(world):
    first, second = world.put("app.book", [7, 7], queue="old")
    (later,) = world.put("app.book", [7])
    work_for(world, 2)
    cancel(world, [first])
    work_for(world, 12)
    world.propose((PutQueue("old", False),))
    world.check_end()
    assert world.starts_of(7) == [second, later]


def test_a_delayed_task_does_not_wait_for_a_later_one_that_is_paused(world):
    world.put("app.book", list(range(10, 30)), queue="old")
    delayed = world.put("app.book", [7], due_ms=world.wall_ms + 5000)
    world.put("app.book", [7], queue="old")
    work_for(world, 17)
    assert world.starts_of(7) == delayed
