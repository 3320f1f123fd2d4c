"""Loans must not slow down a batch of tasks that take microseconds, and that nodes claim by the thousand."""

from __future__ import annotations

import random
from dataclasses import dataclass, field

import pytest

from oncekeeper.dedup.ids import TaskId
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.settings import CoordinatorSettings
from oncekeeper.node.coordinator.coordinator import Coordinator
from oncekeeper.worker.messages import Ended, Part, Report, Work
from tests.support.busy_cluster import BusyNode, BusyWorld, slow_handler

HANDLERS = {"tiny": slow_handler("tiny", length="short", on_doubt="rerun")}


class BatchNode(BusyNode):
    """Its one worker reports each Work as a whole."""

    def __init__(self, world: BatchWorld, name: str, incarnation: int) -> None:
        super().__init__(world, name, incarnation)
        self.coordinator = Coordinator(world.ledger, CoordinatorSettings(name))
        self._free_ms = 0

    def perform(self, effect: m.Effect) -> None:
        if not isinstance(effect, m.Dispatch):
            super().perform(effect)
            return
        now_ms = self.world.now_ms
        # The worker shares its processor, so its speed changes every 100 ms.
        slowness = random.Random(f"{self.world.seed} {self.name} {now_ms // 100}").choice((1, 1, 2, 4))
        busy_us = len(effect.work.ids) * self.world.task_us * slowness
        self._free_ms = max(self._free_ms, now_ms) + busy_us / 1000
        self.later(round(self._free_ms) - now_ms, self._finish, effect.work, busy_us)

    def _finish(self, work: Work, busy_us: int) -> None:
        self.world.effects.update(work.ids)
        self.world.run_by |= dict.fromkeys(work.ids, self.name)
        now_ms = self.world.now_ms
        count = len(work.ids)
        self.feed(
            m.Reported((Report(work.number, (Part(0, count, Ended.DONE),), now_ms, now_ms, busy_us, count),))
        )

    def feed(self, event: m.Event) -> None:
        if isinstance(event, m.Borrowed):
            self.world.lent.update(task_id for tasks in event.loan.tasks for task_id in tasks.batch.ids)
        super().feed(event)


@dataclass
class BatchWorld(BusyWorld):
    task_us: int = 0
    lent: set[TaskId] = field(default_factory=set)
    run_by: dict[TaskId, str] = field(default_factory=dict)

    def new_node(self, name: str, incarnation: int) -> BatchNode:
        return BatchNode(self, name, incarnation)

    def _watch(self) -> None:
        """Tasks that are claimed ahead have no slots of their own."""


def after_a_backlog(seed: int, task_us: int, count: int) -> BatchWorld:
    """All tasks are in a partition of n0."""
    world = BatchWorld(seed, HANDLERS, task_us=task_us)
    for name in ("n0", "n1", "n2"):
        world.add(name, 1, latency_ms=15)
    world.run(1500)
    world.put("tiny", [0] * count)
    world.run_to_the_end()
    return world


@pytest.mark.parametrize("seed", range(3))
def test_a_node_runs_all_that_it_has_borrowed_also_if_its_room_has_shrunk_meanwhile(seed):
    world = after_a_backlog(seed, task_us=200, count=6_000)
    assert {world.run_by[task_id] for task_id in world.lent} == {"n1", "n2"}


def test_tasks_that_run_faster_than_they_can_be_lent_stay_with_their_owner():
    assert after_a_backlog(0, task_us=20, count=20_000).lent == set()


def after_backlogs_on_slow_nodes(latency_ms: int, task_us: int) -> tuple[BatchWorld, int]:
    """Each node has a backlog, and that of n0 is the oldest. Also returns how long they took."""
    world = BatchWorld(0, {"tiny": slow_handler("tiny", length="short")}, task_us=task_us)
    for name in ("n0", "n1", "n2"):
        world.add(name, 1, latency_ms)
    world.run(1500)
    began_ms = world.now_ms
    world.put("tiny", [0] * 12_000)
    world.run(1500)
    for partition in (1, 2):
        world.put("tiny", [0] * 6_000, partition)
    world.run_to_the_end()
    return world, world.now_ms - began_ms


@pytest.mark.parametrize("task_us", [20, 200])
@pytest.mark.parametrize("latency_ms", [100, 200, 400])
def test_a_slow_ledger_costs_a_backlog_only_the_round_trips_in_which_its_claims_grow(latency_ms, task_us):
    _, took_ms = after_backlogs_on_slow_nodes(latency_ms, task_us)
    work_ms = 12_000 * 2 * task_us / 1000  # on average, the workers have half their speed
    assert took_ms <= 1500 + work_ms + 25 * latency_ms


def test_a_node_whose_claims_wait_for_a_slow_ledger_keeps_its_tasks():
    world, _ = after_backlogs_on_slow_nodes(200, task_us=20)
    assert len(world.lent) < 10  # before its first claim was answered
