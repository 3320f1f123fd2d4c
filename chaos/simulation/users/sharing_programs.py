"""Programs whose threads submit single tasks at the same moment, so that they meet in a round of the shared writer.
Some tasks have the same key, with equal or with different arguments."""

from __future__ import annotations

import asyncio

from oncekeeper.chaos.simulation.machines.simulated_writer import SimulatedWriter
from oncekeeper.chaos.simulation.users.clients import QUICK, Clients, SimulatedUser
from oncekeeper.dedup.ids import TaskId, ids_of, keyed_id
from oncekeeper.message.envelope import TaskBatch

PROGRAMS = 3
THREADS_MAX = 3


class SharingPrograms(SimulatedUser):
    def __init__(self, clients: Clients, writer: SimulatedWriter) -> None:
        self.clients = clients
        self.random = writer.random
        self._writer = writer
        self._keys = 0

    @property
    def quiet(self) -> bool:
        return not self._writer.rounds

    async def work(self) -> None:
        world = self.clients.world
        draw = self.random
        # After a long burst the handler counts as busy, so its tasks with keys may be stored in other partitions
        # than their keys would choose.
        for meetings in draw.sample((1, 1, draw.choice((1, 5))), 3):
            await asyncio.sleep(0.3 * world.healed_s * draw.random())
            handler = draw.choice(QUICK)
            for _ in range(meetings):
                if world.scheduler.now < world.healed_s - 0.5:
                    await self._meet(handler)

    async def _meet(self, handler: str) -> None:
        draw = self.random
        ids = await self._ids(PROGRAMS * THREADS_MAX)
        programs = [
            [self._task(handler, ids.pop()) for _ in range(draw.randint(1, THREADS_MAX))]
            for _ in range(PROGRAMS)
        ]
        await asyncio.gather(*(self.clients.share(self._writer, tasks) for tasks in programs))
        if draw.random() < 0.3:
            await self.clients.cancel(next(iter(programs[0][0].ids)))

    async def _ids(self, count: int) -> list[TaskId]:
        return list(await self.clients.allocate(count)) or [self.random.randbytes(16) for _ in range(count)]

    def _task(self, handler: str, task_id: TaskId) -> TaskBatch:
        draw = self.random
        now_ms = self.clients.loop.clock.wall_ms()
        if draw.random() < 0.4:
            due_ms = now_ms + draw.randrange(200, 1500) if draw.random() < 0.2 else 0
            return TaskBatch(
                handler=handler, ids=ids_of([task_id]), bodies=(b"{}",), due_ms=due_ms, submitted_ms=now_ms
            )
        self._keys += draw.random() < 0.5
        key = f"{handler}-{self._keys}"
        body = draw.choice((b"{}", b"{}", b'{"other":1}'))
        ids = ids_of([keyed_id("default", key)])
        return TaskBatch(handler=handler, ids=ids, bodies=(body,), keys=(key,), submitted_ms=now_ms)
