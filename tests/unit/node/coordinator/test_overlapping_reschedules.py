"""Two people reschedule one task at once, and their steps mix in any order. One of the two times must win."""

import asyncio
import random
from types import SimpleNamespace

import pytest

from oncekeeper.dedup.ids import ids_of, keyed_id
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.operations import reschedule
from oncekeeper.node.operations.reschedule import Overdue, Rescheduled
from oncekeeper.raft.ledger.commands import Claim, Hold
from oncekeeper.raft.ledger.versions import NEWEST
from tests.support.coordinated import RescheduleCaller, World, handler

HOUR_MS = 3_600_000
TASK = keyed_id("default", "a")


def work_for(world, seconds):
    for _ in range(2 * seconds):
        world.pass_time(400)
        world.work_for_a_moment()


class SlowCaller(RescheduleCaller):
    """Before each of its steps, the other caller and the node may take some of theirs."""

    def __init__(self, world, draw):
        super().__init__(world)
        self.draw = draw
        self.node_works = draw.choice((0, 0.2, 0.5))

    async def let_others_work(self):
        for _ in range(self.draw.choice((0, 0, 1, 3, 9))):
            await asyncio.sleep(0)
        if self.draw.random() < self.node_works:
            self.world.work_for_a_moment()

    async def propose(self, commands, timeout_ms):
        await self.let_others_work()
        return await super().propose(commands, timeout_ms)

    async def with_log(self, work):
        await self.let_others_work()
        return await super().with_log(work)

    async def tell(self, name, partitions):
        await self.let_others_work()
        return await super().tell(name, partitions)


def started(seed):
    world = World(seed, {"mail": handler("mail")})
    world.start("n1")
    while world.ledger.version < NEWEST:
        world.raise_version()
    return world


def with_delayed_task(seed, then):
    world = started(seed)
    times = {"submitted_ms": world.wall_ms, "due_ms": world.wall_ms + 2 * HOUR_MS}
    batch = TaskBatch(handler="mail", ids=ids_of([TASK]), bodies=(b"{}",), keys=("a",), then=then, **times)
    world.log.append([batch])
    work_for(world, 1)
    return world


@pytest.mark.parametrize("then", ["", "enqueue"])
async def test_the_task_runs_by_the_earlier_time_or_can_be_rescheduled_again(then, monkeypatch):
    monkeypatch.setattr(
        reschedule, "asyncio", SimpleNamespace(**vars(asyncio) | {"sleep": lambda _: asyncio.sleep(0)})
    )
    winners = set()
    for seed in range(30):
        world = with_delayed_task(seed, then)
        steps = SlowCaller(world, random.Random(seed)).steps()
        later_ms = world.wall_ms + HOUR_MS
        answers = await asyncio.gather(*(steps.reschedule(TASK, ms) for ms in (later_ms, world.wall_ms)))
        assert Overdue() not in answers, seed
        work_for(world, 12)
        winners.add("earlier" if world.effects else "later")
        if not world.effects:
            assert [row.due_ms for row in world.log.delays.find(TASK)] == [later_ms], seed
            assert await steps.reschedule(TASK, world.wall_ms + 2_000) == Rescheduled(), seed
            work_for(world, 1)
            assert not world.effects, seed
            work_for(world, 4)
        assert (world.effects, world.unsettled()) == ({TASK: 1}, 0), seed
    # A task that has joined its queue cannot be moved back.
    assert winners == ({"earlier"} if then else {"earlier", "later"})


def test_a_task_in_its_queue_can_be_rescheduled_if_the_ledger_has_a_later_time():
    world = started(1)
    ids = world.submit_keys("mail", [TASK])
    world.propose((Hold(ids, 5_000), Hold(ids, 0, world.wall_ms + HOUR_MS)))
    work_for(world, 1)
    assert RescheduleCaller(world).reschedule(TASK, world.wall_ms + 1_000) == Rescheduled()
    work_for(world, 2)
    assert (world.effects, world.unsettled()) == ({TASK: 1}, 0)


def test_a_task_in_its_queue_runs_soon_if_the_earlier_time_wins_just_after_its_claim_was_refused():
    world = started(1)
    ids = world.submit_keys("mail", [TASK])
    world.propose((Hold(ids, 5_000), Hold(ids, 0, world.wall_ms + HOUR_MS)))
    propose = world.propose

    def with_second_reschedule(commands):
        answers = propose(commands)
        if any(isinstance(each, Claim) for each in commands):
            propose((Hold(ids, 0, world.wall_ms),))
        return answers

    world.propose = with_second_reschedule
    work_for(world, 11)
    assert (world.effects, world.unsettled()) == ({TASK: 1}, 0)


@pytest.mark.parametrize("then", ["", "enqueue"])
def test_a_task_that_is_moved_to_the_present_does_not_wait_until_its_hold_would_have_run_out(then):
    world = with_delayed_task(1, then)
    assert RescheduleCaller(world).reschedule(TASK, world.wall_ms) == Rescheduled()
    work_for(world, 1)
    assert world.effects == {TASK: 1}
