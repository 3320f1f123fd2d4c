"""A client that submits tasks which kill their process, each just after innocent tasks that run in the same
process. A poison task ends by itself: it becomes a dead letter, or stops crashing."""

from __future__ import annotations

import asyncio
from random import Random

from oncekeeper.chaos.simulation.users.clients import Clients, SimulatedUser
from oncekeeper.chaos.simulation.workload import FRAIL, POISON
from oncekeeper.dedup.ids import Ids
from oncekeeper.message.envelope import TaskBatch

POISONS_MAX = 3


class Poisoner(SimulatedUser):
    def __init__(self, clients: Clients, seed: int) -> None:
        self.clients = clients
        # Its own random numbers, so that no other user draws the same ids.
        self.random = Random(f"poisoner {seed}")

    async def work(self) -> None:
        world = self.clients.world
        draw = self.random
        for _ in range(POISONS_MAX):
            # Submit innocent tasks after the poison task, too, so that some are running during its next attempt.
            for name in (FRAIL, FRAIL, draw.choice(POISON), FRAIL, "wire", FRAIL, FRAIL):
                if world.scheduler.now >= world.healed_s - 0.3:
                    return
                ids = Ids((), (draw.randbytes(16),))
                await self.clients.append(TaskBatch(queue="default", handler=name, ids=ids, bodies=(b"{}",)))
                await asyncio.sleep(0.06 * draw.random())
            await asyncio.sleep(draw.random())
