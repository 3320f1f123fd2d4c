"""What makes a node end the cluster's economy (raft/consensus/economy.py)."""

from __future__ import annotations

import asyncio
from typing import Any, cast

import pytest
from msgspec.structs import replace

from oncekeeper.dedup.ids import Ids
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.effects.economy_watch import EconomyWatch
from oncekeeper.node.views.task.wait import SettledWaiters
from oncekeeper.raft.ledger.commands import PutLimit, PutQueue
from oncekeeper.raft.ledger.limits import Limit
from tests.support.coordinated import World, handler


class Busy:
    """A node in a cluster that is in economy. It stands in for its own replica."""

    def __init__(self, per: str = "") -> None:
        self.world = World(1, {"pay": replace(handler("pay"), per=per)})
        self.node = self.world.start("n1")
        while self.world.ledger.version < 6:
            self.world.raise_version()
        self.saves = True
        self.fed: list[m.Event] = []
        watch = EconomyWatch(cast(Any, self), self.world.ledger, self.node.coordinator, self.fed.append)
        self.world.applied = cast(Any, watch.applied)

    def want_news(self) -> None:
        self.saves = False

    def claim(self, **options: Any) -> Any:
        ids = self.world.submit("pay", 1, **options)
        self.world.read()
        self.node.answer_all()
        return ids


async def test_plain_tasks_leave_the_economy_on_and_a_pause_ends_it() -> None:
    it = Busy()
    it.claim()
    it.claim()
    it.world.propose((PutQueue("default", True),))
    await asyncio.sleep(0)
    assert it.fed == [m.EconomyChanged(True), m.EconomyChanged(False)]


@pytest.mark.parametrize("per", ["account ordered=account", "account unique=waiting"])
async def test_tasks_with_a_rule_for_their_value_leave_it_on(per: str) -> None:
    it = Busy(per)
    ids = [it.world.submit("pay", 1) for _ in range(3)]
    for _ in range(10):
        it.world.work_for_a_moment()

    assert [it.world.ledger.describe(task_id).state for (task_id,) in ids] == ["executed"] * 3
    assert it.saves


async def test_a_dependent_ends_it() -> None:
    it = Busy()
    it.claim(after=it.claim())
    it.claim()
    assert not it.saves


async def test_a_chain_in_one_partition_leaves_it_on() -> None:
    it = Busy()
    first, second = (Ids((), (bytes([number]) * 16,)) for number in (1, 2))
    task = TaskBatch(handler="pay", ids=first, bodies=(b"{}",))
    it.world.log.append([task, replace(task, ids=second, after=first)])
    it.claim()
    assert (it.node.coordinator.has_dependents, it.saves) == (True, True)


async def test_a_running_task_that_counts_for_a_limit_ends_it() -> None:
    it = Busy()
    it.world.propose((PutLimit("queue:default", Limit(running=1)),))
    it.saves = True
    it.claim()
    assert not it.saves


async def test_a_caller_that_waits_for_a_task_ends_it() -> None:
    it = Busy()
    (task_id,) = it.claim()
    assert not await SettledWaiters(it.world.ledger, it.want_news).wait(task_id, 0)
    assert not it.saves
