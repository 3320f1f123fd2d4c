"""A queue with more tasks than a node reads ahead does not keep the tasks of other queues in the log."""

from __future__ import annotations

import pytest

from oncekeeper.log.delay_port import RUN, WaitRow
from oncekeeper.node.coordinator.base.left_tasks import LeftRows, LeftTasks
from tests.support.coordinated import World, handler, run_schedule, settle_all
from tests.support.searches import tries

READY_MAX = 24


def flooded(seed: int) -> World:
    world = World(seed, {"app.checked": handler("app.checked")}, ready_max=READY_MAX)
    for _ in range(40):
        world.submit("app.checked", 5, queue="flood")
        world.submit("app.checked", 1, queue="flood")
    world.submit("app.checked", 2, queue="mail")
    world.submit("app.checked", 5, queue="flood")
    return world


def test_tasks_behind_a_flood_are_read_at_once_and_the_flood_later() -> None:
    world = flooded(1)
    world.start("n1")
    node = world.nodes["n1"]
    mail = [task for task in range(1, 300) if node.coordinator.where(task) and task > 240]
    assert mail == [241, 242]
    views = node.coordinator.partition_views()
    assert sum(view.waiting + view.running for view in views) == 247  # those that were left are still counted
    assert node.coordinator.lanes.ready_tasks(frozenset()) <= READY_MAX
    settle_all(world)
    assert set(world.effects.values()) == {1}
    assert len(world.effects) == 247


@pytest.mark.parametrize("seed", range(tries(12)))
def test_left_tasks_run_once_whatever_dies_meanwhile(seed: int) -> None:
    world = flooded(seed)
    for name in ("n1", "n2"):
        world.start(name)
    run_schedule(world, 600, kills=0.02)
    settle_all(world)
    assert len(world.effects) == 247
    assert max(world.effects.values()) == 1


def test_ranges_are_noted_in_order_and_given_back_in_parts() -> None:
    left = LeftTasks()
    a = ("q", "a")
    b = ("q", "b")
    for stream, start, count in ((a, 10, 5), (a, 15, 5), (b, 20, 1), (a, 30, 2)):
        left.leave(stream, start, count, 0)
    assert (list(left.streams[a].ranges), left.tasks) == ([(10, 20), (30, 32)], 13)
    left.taken(a, 18, 8, 0)
    assert (left.streams[a].first, left.tasks) == (18, 5)
    left.taken(a, 25, 2, 0)
    assert (left.streams[a].first, left.tasks) == (30, 3)
    left.taken(a, 99, 2, 0)
    assert list(left.streams) == [b]


def test_no_count_remains_of_rows_that_were_taken_back() -> None:
    """Any entry would make the node poll the store after each event."""
    left = LeftRows()
    left.assign({0: 1})
    left.leave(("flood", "app.checked", 0), row := WaitRow(1, 0, 10, 5, RUN))
    assert (list(left.take(lambda *_: 5)), dict(left.tasks)) == ([row], {})
