"""A person who pauses a queue for longer than the ledger remembers ended tasks, while tasks are submitted to it."""

from __future__ import annotations

import asyncio

from oncekeeper.chaos.simulation.users.clients import Clients
from oncekeeper.dedup.ids import Ids
from oncekeeper.message.envelope import TaskBatch

QUEUE = "shelf"


class Pauser:
    quiet = True  # it causes no new tasks after its work has ended

    def __init__(self, clients: Clients) -> None:
        self.clients = clients

    async def work(self) -> None:
        world, draw = self.clients.world, self.clients.random
        while not await self.clients.pause(QUEUE):
            await asyncio.sleep(0.1)
        while world.scheduler.now < world.healed_s - 0.3:
            ids = Ids(
                (), tuple(draw.getrandbits(128).to_bytes(16, "big") for _ in range(draw.choice((1, 3))))
            )
            name = draw.choice(self.clients.names)
            await self.clients.append(
                TaskBatch(queue=QUEUE, handler=name, ids=ids, bodies=(b"{}",) * len(ids))
            )
            await asyncio.sleep(0.8 * draw.random())

    async def end(self) -> None:
        await self.clients.resume(QUEUE)

    async def guard(self) -> None:
        """Does nothing: the queue stays resumed."""
