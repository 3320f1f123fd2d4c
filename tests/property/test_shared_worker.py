"""Priorities hold when the tasks of several nodes wait for one remote worker."""

import random

import pytest

from oncekeeper.node.coordinator.scheduling.slot_finder import SlotFinder
from oncekeeper.node.coordinator.sharing.offered_levels import OfferedLevels
from tests.support.busy_cluster import slow_handler
from tests.support.coordinated import PARTITIONS
from tests.support.seeds import nightly, seed_that_finds
from tests.support.shared_worker import SharedWorkerWorld


def priorities_as_started(seed: int) -> list[int]:
    """Tasks wait on two to four nodes until the worker's only slot is free."""
    draw = random.Random(seed)
    # With an order of queues, even an empty one, priorities count between queues, too.
    queues, orders = draw.choice(((["default"], ()), (["default", "mail"], ((),))))
    world = SharedWorkerWorld(seed, {"work": slow_handler("work", queue_orders=orders)})
    for number in range(draw.randint(2, 4)):
        world.add(f"n{number}", 0, draw.choice((1, 3, 10)))
    world.connect_worker(1)
    world.run(1500 + draw.randrange(3000))
    world.put("work", [1800], draw.randrange(PARTITIONS))
    world.run(300)
    lengths_ms = draw.choice(((2,), (150, 333, 700)))
    priorities = {}
    for _ in range(6):
        header = {"priority": draw.choice((0, 0, 10, 20, 30)), "queue": draw.choice(queues)}
        (task_id,) = world.put("work", [draw.choice(lengths_ms)], draw.randrange(PARTITIONS), **header)
        priorities[task_id] = header["priority"]
    world.run_to_the_end()
    return [priorities[each] for each in sorted(priorities, key=lambda each: world.tasks[each].starts)]


@pytest.mark.parametrize("seed", [90, 102, *nightly((), range(103, 400))])
def test_the_most_urgent_task_of_all_nodes_gets_the_next_free_slot(seed):
    started = priorities_as_started(seed)
    assert started == sorted(started, reverse=True)


@pytest.mark.nightly  # planted bugs for the test before this one
@pytest.mark.parametrize(
    ("part", "name", "instead", "known"),
    [
        (
            SlotFinder,
            "seat_guest",
            lambda self, *arguments: self.seat_offered(*arguments, is_urgent=True),
            90,
        ),
        (OfferedLevels, "least_ms", lambda self, offer, own_ms: own_ms, 102),
    ],
    ids=[
        "a borrowed task loses its slot with the node's share",
        "an outdated offer brings a less urgent task",
    ],
)
def test_the_oracle_finds_a_planted_bug(monkeypatch, part, name, instead, known):
    def is_wrong(seed: int) -> bool:
        started = priorities_as_started(seed)
        return started != sorted(started, reverse=True)

    monkeypatch.setattr(part, name, instead)
    seed_that_finds(is_wrong, range(400), known)


@pytest.mark.parametrize("seed", [4, 46, *nightly((), range(47, 200))])
def test_two_nodes_do_not_both_take_the_slot_that_a_third_has_freed(seed):
    """The worker would refuse one of their tasks, which would then miss its turn. If two slots become free at once,
    their tasks may start in either order, so starts within 50 ms count as equal."""
    draw = random.Random(seed)
    world = SharedWorkerWorld(seed, {"work": slow_handler("work")})
    for number in range(3):
        world.add(f"n{number}", 0, draw.choice((1, 3, 10)))
    world.connect_worker(2)
    world.run(1500 + draw.randrange(3000))
    for run_ms, wait_ms in ((1800, 100), (1850, 200)):
        world.put("work", [run_ms], draw.randrange(PARTITIONS))
        world.run(wait_ms)
    tasks = [
        (priority, world.tasks[world.put("work", [300], draw.randrange(PARTITIONS), priority=priority)[0]])
        for priority in draw.sample((60, 20, 5, 0, 0, -10), 6)
    ]
    world.run_to_the_end()
    starts = [(priority, task.starts[0][0]) for priority, task in tasks]
    passed = [
        (high, low)
        for high, late_ms in starts
        for low, at_ms in starts
        if low < high and at_ms + 50 < late_ms
    ]
    assert passed == []
