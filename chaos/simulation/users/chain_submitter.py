"""A client whose tasks wait for each other (``after``): chains, groups with a task at their end, and diamonds.
Some wait for whole flows."""

from __future__ import annotations

import asyncio
from random import Random

import msgspec

from oncekeeper.chaos.simulation.users.attention import BLOCKED, Attention
from oncekeeper.chaos.simulation.users.clients import Clients, SimulatedUser, random_ids
from oncekeeper.dedup.ids import Ids, id_text, united
from oncekeeper.message.envelope import IF_FAILS, TaskBatch
from oncekeeper.message.flows import with_flows

CHAIN_TASKS = 4
LOOK_S = 0.2
PATIENCE_S = 0.3
"""This client cancels the dependents of failed tasks this long after the last fault is healed. Until then other
clients may retry the failed tasks."""


class ChainSubmitter(SimulatedUser):
    def __init__(self, clients: Clients, seed: int) -> None:
        self.clients = clients
        # Its own random numbers, so that no other user draws the same ids.
        self.random = Random(f"chains {seed}")
        self._flow_random = Random(f"flows {seed}")
        self._key_random = Random(f"keys of chains {seed}")
        self._chain_random = Random(f"whole chains {seed}")
        self._submitted: list[Ids] = []

    async def work(self) -> None:
        world = self.clients.world
        draw = self.random
        while world.scheduler.now < world.healed_s - 0.5:
            await (self._submit_chain() if self._chain_random.random() < 0.25 else self._submit())
            await asyncio.sleep(0.6 * draw.random())

    async def _submit_chain(self) -> None:
        """Submits a chain in one write, so that one node gets all its tasks."""
        draw = self._chain_random
        batches = list[TaskBatch]()
        ids = await self.clients.allocate(CHAIN_TASKS) or random_ids(draw, CHAIN_TASKS)
        for at in range(CHAIN_TASKS):
            name = draw.choice(self.clients.names)
            after = batches[-1].ids if batches else Ids()
            batches.append(
                TaskBatch(queue="default", handler=name, ids=ids.part(at, 1), bodies=(b"{}",), after=after)
            )
            self.clients.world.judge.expected_dependents.submitted(batches[-1])
        await self.clients.append(*batches)

    async def _submit(self) -> None:
        """Submits tasks that wait for some of the most recently submitted tasks."""
        draw = self.random
        count = self.random.choice((1, 1, 2, 4))
        recent = self._submitted[-4:]
        before = draw.sample(recent, min(len(recent), draw.choice((0, 1, 1, 2))))
        runs = tuple(run for ids in before for run in ids.runs)
        after = united(Ids(runs, tuple(key for ids in before for key in ids.keys)))
        ids = await self.clients.allocate(count) or random_ids(draw, count)
        if_fails = draw.choice(("", "", *IF_FAILS)) if after else ""
        if self._flow_random.random() < 0.5:
            after = with_flows(after, self._flow_random.choice((after, *before)))
        name = draw.choice(self.clients.names)
        batch = TaskBatch(
            queue="default", handler=name, ids=ids, bodies=(b"{}",) * count, after=after, if_fails=if_fails
        )
        if not after and self._key_random.random() < 0.4:
            # The ledger knows nothing of a keyed task that is not due, just as of one that it has forgotten.
            keys = (self._key_random.randbytes(16),)
            now_ms = self.clients.loop.clock.wall_ms()
            due_ms = now_ms + self._key_random.randrange(500, 4000)
            ids = Ids((), keys)
            batch = msgspec.structs.replace(
                batch, ids=ids, bodies=(b"{}",), submitted_ms=now_ms, due_ms=due_ms
            )
        self.clients.world.judge.expected_dependents.submitted(batch)
        await self.clients.append(batch)
        self._submitted.append(ids)

    async def guard(self) -> None:
        """Cancels the dependents that ``attention`` shows as blocked, as a person would. If ``attention`` misses
        one, the run ends with an open task."""
        world = self.clients.world
        attention = Attention(self.clients, stall_ms=0)
        expected = world.judge.expected_dependents
        while True:
            await asyncio.sleep(LOOK_S)
            if world.scheduler.now < world.healed_s + PATIENCE_S:
                continue
            if not (blocked := [each for each in expected.dependents() if expected.failed(each)]):
                continue
            shown = {stall.task for stall in await attention.look() if stall.cause in BLOCKED}
            for task_id in blocked:
                if id_text(task_id) in shown:
                    world.judge.reached.add("dependent given up")
                    await self.clients.cancel(task_id)
