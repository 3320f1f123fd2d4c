"""A client that submits tasks which kill their process, each a moment after innocent ones that share it."""

from __future__ import annotations

import asyncio
from random import Random

from oncekeeper.chaos.simulation.users.clients import Clients
from oncekeeper.chaos.simulation.workload import FRAIL, POISON
from oncekeeper.dedup.ids import Ids
from oncekeeper.message.envelope import TaskBatch

POISONS_MAX = 3


class Poisoner:
    quiet = True  # nothing that it did makes new tasks after its end

    def __init__(self, clients: Clients, seed: int) -> None:
        self.clients = clients
        self.random = Random(seed)

    async def work(self) -> None:
        world, draw = self.clients.world, self.random
        for _ in range(POISONS_MAX):
            # Innocent tasks come also after the poison, so that its next attempt would meet some.
            for name in (FRAIL, FRAIL, draw.choice(POISON), FRAIL, "wire", FRAIL, FRAIL):
                if world.scheduler.now >= world.healed_s - 0.3:
                    return
                ids = Ids((), (draw.randbytes(16),))
                await self.clients.append(TaskBatch(queue="default", handler=name, ids=ids, bodies=(b"{}",)))
                await asyncio.sleep(0.06 * draw.random())
            await asyncio.sleep(draw.random())

    async def end(self) -> None:
        """Does nothing: a poison task becomes a dead letter, or stops crashing."""

    async def guard(self) -> None:
        """Does nothing, as ``end``."""
