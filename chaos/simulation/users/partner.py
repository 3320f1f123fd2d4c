"""A client that keeps a limited queue busy, with keys, delays, ``after``, cancels and retries.

Some of its tasks have a rate limit of one start per hour, so they do not end by themselves within a run. All other
tasks must end nevertheless. Then this client checks that ``why`` names the limit and that ``attention`` raises no
alarm, and lifts the limit.
"""

from __future__ import annotations

import asyncio
from random import Random

from oncekeeper.chaos.simulation.users.attention import BLOCKED, Attention
from oncekeeper.chaos.simulation.users.clients import Clients, SimulatedUser, random_ids
from oncekeeper.chaos.simulation.workload import HOURLY, PARTNER_QUEUE
from oncekeeper.dedup.ids import Ids, TaskId
from oncekeeper.message.envelope import IF_FAILS, TaskBatch
from oncekeeper.node.views.task.limits_of_task import limit_in_the_way
from oncekeeper.raft.ledger import commands as c
from oncekeeper.raft.ledger.limits import Limit

LOOK_S = 0.2
BATCHES = 24
STALL_MS = 500


class Partner(SimulatedUser):
    def __init__(self, clients: Clients, seed: int) -> None:
        self.clients = clients
        # Its own random numbers, so that it does not change those that the rest of the run draws.
        self.random = Random(~seed)
        self._last = Ids()
        self._hourly: dict[TaskId, str] = {}
        """The tasks that wait for the hourly rate, each with its queue."""

    async def work(self) -> None:
        world = self.clients.world
        draw = self.random
        # Submit early and in bursts, so that several nodes wait for the limits at the same time.
        for _ in range(BATCHES):
            if world.scheduler.now > world.healed_s - 0.5:
                return
            ids = await self._submit(draw.choice(("order", "order", "quote", "quote", HOURLY)))
            if draw.random() < 0.15:
                await self.clients.cancel(draw.choice(list(ids)))
            await asyncio.sleep(draw.choice((0.0, 0.0, 0.0, 0.3)))

    async def _submit(self, handler: str) -> Ids:
        world = self.clients.world
        draw = self.random
        count = draw.choice((3, 9) if handler == HOURLY else (1, 2, 3))
        ids = random_ids(draw, count)
        if draw.random() >= 0.3:
            ids = await self.clients.allocate(count) or ids
        now_ms = self.clients.loop.clock.wall_ms()
        # The ledger must not forget a task that another one waits for.
        after = self._last if draw.random() < 0.15 and not world.options.long_lives else Ids()
        batch = TaskBatch(
            queue=PARTNER_QUEUE if draw.random() < 0.85 else "default",
            handler=handler,
            ids=ids,
            bodies=(b"{}",) * count,
            submitted_ms=now_ms,
            due_ms=now_ms + draw.randrange(50, 400) if draw.random() < 0.25 else 0,
            after=after,
            if_fails=draw.choice(IF_FAILS) if after else "",
        )
        if handler == HOURLY:
            self._hourly.update(dict.fromkeys(ids, batch.queue))
        else:
            self._last = ids
        world.judge.expected_dependents.submitted(batch)
        await self.clients.append(batch)
        return ids

    async def guard(self) -> None:
        world = self.clients.world
        while world.scheduler.now < world.healed_s or set(world.open_tasks()) - self._hourly.keys():
            await asyncio.sleep(LOOK_S)
        await self._check_why()
        await self._check_attention()
        world.limits.lift(f"handler:{HOURLY}")
        await self.clients.propose_until_answered(c.PutLimit(f"handler:{HOURLY}", Limit(by="client")))

    async def _check_attention(self) -> None:
        """Tasks that wait for a rate are not stuck, so ``attention`` must not show them."""
        attention = Attention(self.clients, STALL_MS)
        for _ in range(4):
            for stall in await attention.look():
                if HOURLY in stall.handlers and stall.cause not in BLOCKED:
                    text = f"attention shows tasks that wait for their rate: {stall}"
                    self.clients.world.judge.violated(13, text)
            await asyncio.sleep(LOOK_S)

    async def _check_why(self) -> None:
        """Waits until ``why`` names the hourly rate for each of its tasks that is still open. If that never
        happens, the run ends with open tasks."""
        judge = self.clients.world.judge
        while waiting := [each for each in self.clients.world.open_tasks() if each in self._hourly]:
            told = [
                limit_in_the_way(process.node.ledger, self._hourly[each], HOURLY)
                for process in self.clients.world.processes.values()
                if process.alive and process.node is not None
                for each in waiting
            ]
            if told and all(f"rate 1/h of handler {HOURLY}" in each for each in told):
                judge.note("client", "WHY", waiting[0], told[0])
                judge.reached.add("why names a limit")
                return
            await asyncio.sleep(LOOK_S)
