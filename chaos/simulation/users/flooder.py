"""A client that submits enough tasks to keep many remote workers busy."""

from __future__ import annotations

import asyncio
from random import Random

from oncekeeper.chaos.simulation.users.clients import Clients, SimulatedUser
from oncekeeper.dedup.ids import Ids
from oncekeeper.message.envelope import TaskBatch

TASKS_A_WORKER = 4
BATCHES = 40


class Flooder(SimulatedUser):
    def __init__(self, clients: Clients, seed: int) -> None:
        self.clients = clients
        self.random = Random(f"flooder {seed}")

    async def work(self) -> None:
        world = self.clients.world
        draw = self.random
        count = max(1, TASKS_A_WORKER * world.workers // BATCHES)
        pause_s = (world.healed_s - 1.0) / BATCHES
        for _ in range(BATCHES):
            ids = Ids((), tuple(draw.randbytes(16) for _ in range(count)))
            handler = draw.choice(("slow", "slow", "crunch", "mail", "count"))
            await self.clients.append(
                TaskBatch(queue="default", handler=handler, ids=ids, bodies=(b"{}",) * count)
            )
            await asyncio.sleep(pause_s)
