"""Nodes that serve only some queues, on a log whose partitions have tasks of all queues."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.dispatcher import Dispatcher
from oncekeeper.node.coordinator.in_flight import ClaimedIds
from oncekeeper.worker.messages import Ended, Mode
from tests.support.coordinated import FakeNode, World, handler, run_schedule, settle_all
from tests.support.searches import tries

HANDLERS = {name: handler(name) for name in ("send", "train")}
QUEUES = {"send": "mail", "train": "gpu"}


class Checked(World):
    """Fails if a node runs a task of a queue that it does not serve."""

    def new_node(self, name: str, incarnation: int) -> FakeNode:
        return CheckedNode(self, name, incarnation)


class CheckedNode(FakeNode):
    def perform(self, effect: m.Effect) -> None:
        if isinstance(effect, m.Dispatch) and effect.work.mode is Mode.RUN:
            served = self.world.served.get(self.name)
            assert served is None or QUEUES[effect.work.handler] in served
        super().perform(effect)


def for_seeds(seeds: range) -> None:
    for seed in seeds:
        test_each_task_takes_effect_once_and_only_where_its_queue_is_served(seed)


@pytest.mark.thinned(3)
@pytest.mark.parametrize("seed", range(tries(40)))
def test_each_task_takes_effect_once_and_only_where_its_queue_is_served(seed: int) -> None:
    world = Checked(seed, HANDLERS, served={"n1": frozenset({"mail"}), "n2": frozenset({"gpu"})})
    for name in ("n1", "n2", "n3")[: 2 + seed % 2]:
        world.start(name)
    world.raise_version()
    ids = [
        world.submit(name, 20, QUEUES[name], due_ms=due_ms) for name in HANDLERS for due_ms in (0, 0, 9_000)
    ]
    world.read()
    run_schedule(world, 600, kills=0.01)
    settle_all(world)
    assert world.effects == {task_id: 1 for some in ids for task_id in some}


def test_tasks_of_a_queue_that_no_live_node_serves_wait_and_hold_up_no_others() -> None:
    world = Checked(1, HANDLERS, served={"n1": frozenset({"mail"}), "n2": frozenset({"gpu"})})
    node = world.start("n1")
    world.raise_version()
    waiting = world.submit("train", 30, "gpu")
    others = world.submit("send", 30, "mail")
    for _ in range(100):
        world.work_for_a_moment()
    assert world.effects.keys() == set(others)
    assert node.coordinator.unserved_queues == {"gpu"}
    assert world.log.committed() == world.log.ends()
    assert sum(world.log.delays.paused_counts().values()) == len(waiting)
    world.start("n2")
    settle_all(world)
    assert world.effects == dict.fromkeys((*waiting, *others), 1)
    assert node.coordinator.unserved_queues == frozenset()


def settle_a_crash_as_done(self: Dispatcher, closing: Any, ended: Ended) -> None:
    _ENDED(self, closing, Ended.DONE if ended is Ended.CRASHED else ended)


def forget_what_is_in_our_hands(self: ClaimedIds, piece: Any) -> Any:
    return [piece], []


_ENDED = Dispatcher._ended


@pytest.mark.parametrize(
    ("owner", "name", "bug"),
    [(Dispatcher, "_ended", settle_a_crash_as_done), (ClaimedIds, "take", forget_what_is_in_our_hands)],
)
def test_random_schedules_show_a_planted_bug(
    monkeypatch: pytest.MonkeyPatch, owner: type, name: str, bug: Callable[..., Any]
) -> None:
    monkeypatch.setattr(owner, name, bug)
    with pytest.raises((AssertionError, KeyError)):
        for_seeds(range(40))
