"""What the search for tasks without their rule costs, if many ordered tasks wait. These tests count work."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from oncekeeper.log.delay_port import RUN, Deferral, when_admitted
from oncekeeper.message.value_keys import value_keys
from oncekeeper.node.coordinator.base.messages import Defer, Read
from oncekeeper.node.coordinator.base.settings import ValueSettings
from oncekeeper.node.coordinator.base.stray_search import DeclaredOrder, StraySearch
from oncekeeper.node.coordinator.waiting import stray_indexer, strays
from oncekeeper.node.coordinator.waiting.stray_index import TIDY_KEPT_MAX, StrayIndex
from oncekeeper.node.coordinator.waiting.value_loads import ValueLoads
from oncekeeper.node.pools.events import AtWork
from oncekeeper.node.telemetry.node_counts import NodeCounts
from oncekeeper.node.views.attention.stalls import SEARCH_DETAIL, StallWatch
from oncekeeper.raft.ledger.commands import PutQueue
from tests.property.test_stray_times import slow_answers
from tests.property.test_strays import put_each, restart, searched_world
from tests.property.test_value_lines import ORDERED, SlowStoreNode, ValueWorld, never_fails
from tests.property.test_value_lines_in_pauses import as_node, work_for
from tests.support.coordinated import PARTITIONS, RescheduleCaller

TASKS = 600
FEW = ValueSettings(ready_max=16, read_max=16, sweep_rows=16, idle_ms=300)


def down_with_backlog(is_stored, **settings):
    """Returns a world whose node is down. Each of its waiting tasks has a value of its own."""
    world = ValueWorld(1, {"app.book": ORDERED}, nodes=1, **settings)
    world.nodes["n1"].kill()
    with patch.object(world, "read"):
        for first in range(0, TASKS, 200):
            world.put("app.book", range(first, first + 200))
    if is_stored:
        for item in batches_of(world.log):
            keys = value_keys(ORDERED, "app.book", item.batch.bodies)
            world.log.delays.defer(
                [
                    Deferral(item.partition, item.base + at, when_admitted(key), RUN, item.batch.part(at, 1))
                    for at, key in enumerate(keys)
                ]
            )
        world.log.commit(world.log.ends())
    return world


def batches_of(log):
    return [item for partition in log.ends() for item in log.read(partition, 0, TASKS, 1 << 30)]


@pytest.mark.parametrize("is_stored", [False, True])
def test_a_backlog_without_strays_is_not_indexed(monkeypatch, is_stored):
    never_fails(monkeypatch)
    world = down_with_backlog(is_stored)
    with patch.object(StrayIndex, "add") as add:
        restart(world)
        world.check_end()
    assert (add.call_count, len(world.effects)) == (0, TASKS)


@pytest.mark.parametrize("is_stored", [False, True])
def test_strays_behind_a_backlog_pass_none_of_the_tasks_that_the_search_had_left_out(monkeypatch, is_stored):
    never_fails(monkeypatch)
    world = down_with_backlog(is_stored, values=FEW)
    later = {value: put_each(world, [""] * 3, value) for value in range(TASKS - 20, TASKS)}
    restart(world)
    world.check_end()
    assert {value: world.starts_of(value)[1:] for value in later} == later


def test_lines_are_not_compared_with_an_empty_index(monkeypatch):
    never_fails(monkeypatch)
    world = down_with_backlog(is_stored=False)
    with patch.object(StrayIndex, "firsts", return_value={}) as firsts:
        restart(world)
        world.check_end()
    assert (firsts.call_count, len(world.effects)) == (0, TASKS)


def test_a_search_decodes_each_stored_batch_once_and_not_once_for_each_value():
    log = down_with_backlog(is_stored=True).log
    search = StraySearch({"app.book": DeclaredOrder("account", ORDERED.text, "default")}, {}, True, True)
    found = 0
    with patch.object(log, "_decoded", side_effect=log._decoded) as decode:
        while search.cursors != ():
            searched = search.step(log)
            search = searched.rest
            found += len(searched.found)
    assert (found, decode.call_count) == (TASKS, len(batches_of(log)))


@pytest.mark.parametrize("is_stored", [False, True])
def test_a_node_keeps_a_few_tasks_and_stores_none_while_all_must_wait_for_a_slow_search(
    monkeypatch, is_stored
):
    never_fails(monkeypatch)
    world = down_with_backlog(is_stored, values=FEW)
    slow = []
    perform = SlowStoreNode.perform

    def hold_searches(node, effect):
        if isinstance(effect, StraySearch):
            slow.append(effect)
        elif isinstance(effect, Read):  # a partition's first read is larger than this whole backlog
            perform(node, replace(effect, tasks_max=FEW.read_max))
        else:
            perform(node, effect)

    with patch.object(SlowStoreNode, "perform", hold_searches):
        restart(world)
        world.work(10)
    node = world.nodes["n1"]
    assert 0 < len(node.coordinator.value_lines()) <= PARTITIONS * (FEW.ready_max + 2 * FEW.read_max)
    assert sum(world.log.delays.counts().values()) == TASKS * is_stored
    (search,) = slow
    node.feed(search.step(world.log))
    world.check_end()
    assert len(world.effects) == TASKS


def test_lines_on_their_way_to_a_slow_store_are_not_checked_again_and_again(monkeypatch):
    never_fails(monkeypatch)
    world = down_with_backlog(is_stored=False, values=FEW)
    slow = []
    perform = SlowStoreNode.perform

    def hold_writes(node, effect):
        if isinstance(effect, Defer):
            slow.append(effect)
        else:
            perform(node, effect)

    with patch.object(SlowStoreNode, "perform", hold_writes):
        restart(world)
        world.work(5)
        with patch.object(ValueLoads, "_has_left", return_value=False) as check:
            world.work(5)
    assert (bool(slow), check.call_count) == (True, 0)
    world.nodes["n1"].late += slow
    world.check_end()
    assert len(world.effects) == TASKS


def paused_with_strays(**options):
    """Returns a world whose node has indexed a backlog. Some lines wait for a task of it, which does not move."""
    world = down_with_backlog(is_stored=False)
    world.propose((PutQueue("default", True),))
    restart(world)
    put_each(world, [""] * 4, queue="other")
    put_each(world, [""], 8, queue="other", **options)
    world.read()
    world.work(3)
    return world


def test_a_large_index_is_made_anew_only_after_a_time_that_fits_its_size(monkeypatch):
    never_fails(monkeypatch)
    monkeypatch.setattr(strays, "KEEP_MS_PER_TASK", 24_000 // TASKS)
    world = paused_with_strays(due_ms=1 << 42)
    with patch.object(stray_indexer, "StrayIndex", side_effect=StrayIndex) as new_index:
        for indexes in 0, 1:
            for _ in range(36):  # 18 s
                world.work(1)
                world.pass_time(400)
            assert new_index.call_count == indexes


def test_reschedules_cause_no_new_index(monkeypatch):
    never_fails(monkeypatch)
    world = searched_world(nodes=1)
    (delayed,) = put_each(world, [""], due_ms=world.wall_ms + 700)
    world.work(3)
    later = []
    with patch.object(stray_indexer, "StrayIndex", side_effect=StrayIndex) as new_index:
        for _ in range(8):
            RescheduleCaller(world).reschedule(delayed, world.wall_ms + 60_000)
            work_for(world, 1)
            later += put_each(world, [""])
            work_for(world, 2)
        work_for(world, 12)
    assert (world.starts_of(7), new_index.call_count) == (later, 0)


def test_a_node_does_not_keep_going_through_an_index_whose_tasks_all_wait(monkeypatch):
    never_fails(monkeypatch)
    with patch.object(StrayIndex, "add", autospec=True, side_effect=StrayIndex.add) as add:
        world = paused_with_strays()
    index = add.call_args.args[0]
    index.tidy(strays.LOOK_VALUES, world.wall_ms)
    with patch.object(index, "firsts", side_effect=index.firsts) as firsts:
        index.tidy(strays.LOOK_VALUES, world.wall_ms)
    assert TIDY_KEPT_MAX <= firsts.call_count <= 2 * TIDY_KEPT_MAX


@pytest.mark.parametrize("is_stored", [False, True])
def test_tasks_that_wait_for_a_search_that_never_ends_are_reported_as_stuck(monkeypatch, is_stored):
    world = down_with_backlog(is_stored, values=FEW)
    perform = SlowStoreNode.perform

    def lose_searches(node, effect):
        if not isinstance(effect, StraySearch):
            perform(node, effect)

    monkeypatch.setattr(SlowStoreNode, "perform", lose_searches)
    restart(world)
    coordinator = world.nodes["n1"].coordinator
    watch = StallWatch(as_node(world), coordinator, NodeCounts(), lambda: AtWork(frozenset()), 2000)
    for _ in range(6):
        work_for(world, 1)
        asyncio.run(watch.scan(world.now_ms, world.wall_ms))
    assert [(stall.cause, stall.handlers) for stall in watch.stalls] == [("step", ("app.book",))]


def stalls_in_traffic(world, submit):
    """Returns the result of each scan. Before each, ``submit`` is called, and tasks of the handler have ended."""
    counts = NodeCounts()
    node = world.nodes["n1"]
    watch = StallWatch(as_node(world), node.coordinator, counts, lambda: AtWork(frozenset()), 2000)
    found = []
    for _ in range(6):
        submit()
        world.work(2)
        work_for(world, 1)
        assert len(world.effects) > counts.attempts["default", "app.book", "done"]
        counts.attempts["default", "app.book", "done"] = len(world.effects)
        asyncio.run(watch.scan(world.now_ms, world.wall_ms))
        found.append([(stall.cause, stall.tasks, stall.detail) for stall in watch.stalls])
    return found


@pytest.mark.parametrize("is_paused", [False, True])
def test_so_they_are_while_newer_tasks_of_their_handler_run(monkeypatch, is_paused):
    never_fails(monkeypatch)
    world = searched_world(nodes=1)
    world.propose((PutQueue("old", is_paused),))
    put_each(world, [ORDERED.text] * 3, queue="old" if is_paused else "default")
    with slow_answers(world, lambda answer: True):
        restart(world)
        found = stalls_in_traffic(world, lambda: world.put("app.book", [8]))
    assert found[-1] == ([] if is_paused else [("step", 3, SEARCH_DETAIL)])


def test_a_line_that_waits_for_another_search_at_each_scan_is_not_stuck(monkeypatch):
    never_fails(monkeypatch)
    world = searched_world(nodes=1)
    put_each(world, [""])
    with ExitStack() as search:

        def submit():
            search.close()
            world.work(3)
            search.enter_context(slow_answers(world, lambda answer: True))
            put_each(world, [ORDERED.text])

        assert stalls_in_traffic(world, submit) == [[]] * 6
        coordinator = world.nodes["n1"].coordinator
        assert any(map(coordinator.awaits_search, coordinator.value_lines()))
