"""A person who pauses a queue for longer than the ledger remembers ended tasks, while tasks are submitted to it."""

from __future__ import annotations

import asyncio

from oncekeeper.chaos.simulation.users.clients import Clients, SimulatedUser, random_ids
from oncekeeper.message.envelope import TaskBatch

QUEUE = "shelf"


class Pauser(SimulatedUser):
    def __init__(self, clients: Clients) -> None:
        self.clients = clients

    async def work(self) -> None:
        world = self.clients.world
        draw = self.clients.random
        while not await self.clients.pause(QUEUE):
            await asyncio.sleep(0.1)
        while world.scheduler.now < world.healed_s - 0.3:
            ids = random_ids(draw, draw.choice((1, 3)))
            name = draw.choice(self.clients.names)
            await self.clients.append(
                TaskBatch(queue=QUEUE, handler=name, ids=ids, bodies=(b"{}",) * len(ids))
            )
            await asyncio.sleep(0.8 * draw.random())

    async def end(self) -> None:
        await self.clients.resume(QUEUE)
