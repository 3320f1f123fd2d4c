"""Programs that submit single tasks in bursts, so that nodes join them (node/coordinator/joined_tasks.py)."""

from __future__ import annotations

import asyncio
from random import Random

from oncekeeper.chaos.simulation.users.clients import Clients, SimulatedUser
from oncekeeper.chaos.simulation.workload import POLICY
from oncekeeper.chaos.simulation.world import PARTITIONS
from oncekeeper.dedup.ids import TaskId, ids_of
from oncekeeper.message.envelope import TaskBatch

BURSTS_MAX = 4
PROGRAMS = 3


class Burster(SimulatedUser):
    def __init__(self, clients: Clients, seed: int) -> None:
        self.clients = clients
        # Its own random numbers, so that no other user draws the same ids.
        self.random = Random(f"burster {seed}")

    async def work(self) -> None:
        world = self.clients.world
        draw = self.random
        for _ in range(BURSTS_MAX):
            await asyncio.sleep(0.25 * world.healed_s * draw.random())
            if world.scheduler.now >= world.healed_s - 0.5:
                return
            ids = await self._ids(draw.randrange(2, 5))
            self._store(ids)
            if draw.random() < 0.3:
                await self.clients.cancel(draw.choice(ids))

    async def _ids(self, each: int) -> list[TaskId]:
        """Returns task ids as if several programs took turns to submit. Each program counts up in its own range of
        ids."""
        count = PROGRAMS * each
        if not (ids := list(await self.clients.allocate(count))):
            return [self.random.randbytes(16) for _ in range(count)]
        return [ids[program * each + at] for at in range(each) for program in range(PROGRAMS)]

    def _store(self, ids: list[TaskId]) -> None:
        """Stores the tasks in one partition. Most have the same handler, and one task may be stored twice."""
        world = self.clients.world
        draw = self.random
        judge = world.judge
        wall_ms = self.clients.loop.clock.wall_ms()
        partition = draw.randrange(PARTITIONS)
        names = draw.sample(self.clients.names, 2)
        rows = []
        for task_id in ids:
            name = names[draw.random() < 0.2]
            row = TaskBatch(handler=name, ids=ids_of([task_id]), bodies=(b"{}",), submitted_ms=wall_ms)
            rows.append((partition, self.clients.with_priority(row)))
            world.burst_handlers[task_id] = name
            judge.note("client", "SUBMIT", task_id, name)
            judge.history.submit(row.ids, POLICY[name], acknowledged=True, t_ns=judge.t_ns)
        if draw.random() < 0.3:
            rows.append(draw.choice(rows))
        world.seen_appended(lambda: world.log.append_to(rows))
        world.wake(frozenset({partition}))
