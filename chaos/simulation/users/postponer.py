"""Simulated clients with delayed tasks. They submit tasks that are due soon or late, reschedule them, and cancel
some.

A reschedule goes to any node, through the same functions as in the HTTP API, and that node asks the others
(chaos/simulation/machines/peers.py). The answers decide when the task may start
(chaos/simulation/expected_starts.py).

Some tasks are due in an hour, and are then moved to a time within the run, in which they must end. So if a node
acknowledges a reschedule and then loses it, the task is still open at the end. Before the run ends, all tasks that
are still due in an hour are moved, too.
"""

from __future__ import annotations

import asyncio

from oncekeeper.chaos.invariants.task_life import TERMINAL, LifeStage
from oncekeeper.chaos.simulation.expected_starts import MOVED, REFUSED, UNKNOWN
from oncekeeper.chaos.simulation.users.clients import Clients, SimulatedUser, Unreached, random_ids
from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.api import ApiError
from oncekeeper.node.operations.reschedule import reschedule

FAR_MS = 3_600_000
HANDLERS = ("count", "post", "mail", "pay", "slow", "bad")

# How long a client waits for the answer to its reschedule. Some clients give up before the answer comes.
SHORT_S = 2.0
LONG_S = 6.0

AGAIN_S = 0.15
NO_SUCH = "no such task"


class Postponer(SimulatedUser):
    def __init__(self, clients: Clients) -> None:
        self.clients = clients
        world = self.world = clients.world
        self.random = world.random
        self.expected = world.judge.expected_starts
        self._soon: list[TaskId] = []

    async def work(self) -> None:
        world = self.world
        draw = self.random
        while world.scheduler.now < world.healed_s - 0.3:
            await asyncio.sleep(0.1 + 0.7 * draw.random())
            choice = draw.random()
            task_id = self._some()
            if choice < (0.4 if world.moving else 0.08):
                await self._move_what_waits()
            elif task_id is None or (choice < 0.35 and len(self.expected.far) < 6):
                await self._submit()
            elif choice < 0.5 and task_id not in self.expected.far:
                await self.clients.cancel(task_id)
                await self.clients.revive(task_id)
                await self.reschedule(task_id, self._now_ms() + 3000)
            elif choice < 0.8:
                await self._move(task_id)
            elif choice < 0.9:
                await asyncio.gather(self._move(task_id), self._move(task_id))
            else:
                await asyncio.gather(self.clients.cancel(task_id), self._move(task_id))

    async def end(self) -> None:
        """Moves tasks that are due in an hour to the present time. Tasks whose move was acknowledged are not moved
        again: they must run by themselves. No late request can undo this."""
        for task_id in self.expected.far:
            while not self._has_ended(task_id) and not self._is_soon(task_id):
                if await self.reschedule(task_id, self._now_ms() + 100) == NO_SUCH:
                    break
                life = self.world.judge.lives.get(task_id)
                if life is not None and life.state is LifeStage.SUSPECT:
                    # A clock that was an hour fast started the task, and its node was lost. Its row is due in an
                    # hour, and no node looks at it before. The refusal tells people to resolve the task.
                    await self.clients.rule(task_id, self.clients.looked_at(task_id), life.fence)
                await asyncio.sleep(AGAIN_S)

    def _is_soon(self, task_id: TaskId) -> bool:
        due_ms = self.expected.exactly_ms(task_id)
        return bool(due_ms) and due_ms < self._now_ms() + FAR_MS // 8

    def _now_ms(self) -> int:
        return self.clients.loop.clock.wall_ms()

    def _has_ended(self, task_id: TaskId) -> bool:
        life = self.world.judge.lives.get(task_id)
        return life is not None and life.state in TERMINAL

    def _some(self) -> TaskId | None:
        tasks = [each for each in (*self.expected.far, *self._soon[-3:]) if not self._has_ended(each)]
        return self.random.choice(tasks) if tasks else None

    async def _submit(self) -> None:
        draw = self.random
        is_far = draw.random() < 0.6
        count = draw.choice((1, 1, 3))
        ids = random_ids(draw, count)
        if draw.random() < 0.5:
            ids = await self.clients.allocate(count) or ids
        now_ms = self._now_ms()
        due_ms = now_ms + (FAR_MS if is_far else draw.randrange(150, 2600))
        batch = TaskBatch(
            queue="default",
            handler=draw.choice(HANDLERS),
            ids=ids,
            bodies=(b"{}",) * count,
            due_ms=due_ms,
            submitted_ms=now_ms,
            then="enqueue" if draw.random() < 0.3 else "",
        )
        await self.clients.append(batch)
        (self.expected.far if is_far else self._soon).extend(ids)

    async def _move_what_waits(self) -> None:
        """Reschedules tasks that became due while their queue was paused, and then resumes the queue."""
        clients = self.clients
        draw = self.random
        if not await clients.pause():
            return
        await self._submit()
        for task_id in self._soon[-3:]:
            await self.reschedule(task_id, self._now_ms() + draw.choice((50, 100, 200)))
        await asyncio.sleep(0.3 + 0.2 * draw.random())
        for task_id in self._soon[-3:]:
            await self.reschedule(task_id, self._now_ms() + draw.choice((900, 1500)))
        await clients.resume()

    async def _move(self, task_id: TaskId) -> None:
        """Moves a task to an earlier or later time. Some of these times are after the run."""
        draw = self.random
        ahead_ms = draw.choice((-500, 50, 400, 900, 2000))
        if task_id in self.expected.far and draw.random() < 0.4:
            ahead_ms = FAR_MS // draw.choice((1, 2, 4))
        await self.reschedule(task_id, self._now_ms() + ahead_ms)

    async def reschedule(self, task_id: TaskId, due_ms: int) -> str:
        judge = self.world.judge

        number = self.expected.asked(task_id, due_ms)
        judge.note("client", "RESCHEDULE", task_id, f"{number}: to {due_ms}")
        try:
            await self.clients.steer(
                lambda face: reschedule(face, task_id, due_ms), self.random.choice((SHORT_S, LONG_S, LONG_S))
            )
        except Unreached as error:
            what = REFUSED if error.surely_not else UNKNOWN
            why = str(error)
            if what == UNKNOWN:
                self.expected.cut_short.add(task_id)
            if not error.ended:
                judge.note("client", "UNANSWERED", task_id, f"{number}: {why}")
                return UNKNOWN
        except ApiError as error:
            what = REFUSED
            why = str(error)
            if error.status == 404:
                what = self._unknown_id(task_id)
        else:
            what = MOVED
            why = ""
        judge.note("client", what.upper(), task_id, f"{number}: {why}")
        self.expected.told(task_id, number, REFUSED if what == NO_SUCH else what)
        return what

    def _unknown_id(self, task_id: TaskId) -> str:
        life = self.world.judge.lives.get(task_id)
        if life is not None and life.state in TERMINAL and self.world.options.long_lives:
            return REFUSED  # the ledger has forgotten the task
        if self.world.judge.history.submitted[task_id].acknowledged:
            self.world.judge.violated(
                12,
                f"{id_text(task_id)} was acknowledged, and nobody can reschedule it: it is not known",
                task_id,
            )
        return NO_SUCH
