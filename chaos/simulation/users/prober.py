"""A client that checks that the cluster is quick again soon after the last fault.

That all tasks end does not show it: a run has so few that a cluster which only crawls would finish them, too.
"""

from __future__ import annotations

import asyncio
from random import Random

from oncekeeper.chaos.simulation.users.clients import Clients, SimulatedUser
from oncekeeper.dedup.ids import Ids
from oncekeeper.message.envelope import TaskBatch

RETURNS_S = 10.0
"""So soon after the last fault was healed, a round of new tasks must have ended within ROUND_S."""
ROUND_S = 0.25
ROUND_TASKS = 8
LOOK_S = 0.05


class Prober(SimulatedUser):
    def __init__(self, clients: Clients, seed: int) -> None:
        self.clients = clients
        self.random = Random(f"prober {seed}")

    async def work(self) -> None:
        world = self.clients.world
        await asyncio.sleep(world.healed_s - world.scheduler.now)

    async def end(self) -> None:
        world = self.clients.world
        while world.scheduler.now < (until := max(world.healed_s, world.struck_s) + RETURNS_S):
            if await self._round_s(until) <= ROUND_S:
                return
        text = f"{RETURNS_S:.0f} s after healing, {ROUND_TASKS} new tasks still need more than {ROUND_S} s"
        world.judge.violated(13, text)

    async def _round_s(self, until: float) -> float:
        """Submits tasks one by one, so that they go to several partitions. Returns how long they took.

        A kill ends the round without a result: tasks that it has hit may have to wait for their time limit."""
        world = self.clients.world
        ids = [self.random.randbytes(16) for _ in range(ROUND_TASKS)]
        began = world.scheduler.now
        for each in ids:
            await self.clients.append(
                TaskBatch(queue="default", handler="count", ids=Ids((), (each,)), bodies=(b"{}",))
            )
        while set(world.open_tasks()).intersection(ids):
            if world.scheduler.now > until or world.struck_s > began:
                return float("inf")
            await asyncio.sleep(LOOK_S)
        return world.scheduler.now - began
