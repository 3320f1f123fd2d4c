"""A client whose tasks have rules for their values (``per``), together with keys, delays, ``after``, priorities,
paused queues, cancels, stops and retries. Some of its tasks do not carry their rule, like those of other producers.

Some tasks do not end by themselves: those behind a dead letter that holds back its account, and those beyond an
hourly rate. All other tasks must end nevertheless. Only then does this client retry or close the dead letters, and
cancel what waits for the rate.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import Counter
from random import Random
from typing import Any

from oncekeeper.chaos.invariants.task_life import TERMINAL, LifeStage
from oncekeeper.chaos.simulation.expected_starts import MOVED
from oncekeeper.chaos.simulation.expected_values import ValueTask
from oncekeeper.chaos.simulation.users.attention import Attention
from oncekeeper.chaos.simulation.users.clients import Clients, Unreached
from oncekeeper.chaos.simulation.users.postponer import Postponer
from oncekeeper.chaos.simulation.workload import AIMED_VALUE, HOUR_MS, PARTNER_QUEUE, body_of
from oncekeeper.dedup.ids import Ids, TaskId, id_text, ids_of, keyed_id
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.flows import with_flows
from oncekeeper.node.api import ApiError
from oncekeeper.node.operations.close import decide
from oncekeeper.raft.ledger import commands as c

LOOK_S = 0.2
TASKS = (12, 25, 45)
"""About this many tasks are submitted. Each run uses one of these numbers."""
QUEUE = "accounts"


class Customers:
    quiet = True  # it causes no new tasks after its work has ended

    def __init__(self, clients: Clients, seed: int) -> None:
        self.clients = clients
        world = self.world = clients.world
        self.expected = world.values
        # Its own random numbers, so that no other user draws the same ids.
        draw = self.random = Random(f"customers {seed}")
        self._rules = world.rules
        self._values = draw.choice((1, 2, 3, 8))
        self._unmarked = draw.choice((0.0, 0.0, 0.2, 0.6))
        self._waiting = draw.choice((0.0, 0.15, 0.4))
        self._tasks_max = draw.choice(TASKS)
        if world.options.only_rule_of:
            self._values = 2
            self._tasks_max = max(TASKS)
        self._queues: tuple[str, ...] = draw.choice((("default",), ("default", QUEUE)))
        if world.options.has_partner(seed):
            self._queues += (PARTNER_QUEUE,)
        self._postponer = Postponer(clients)
        self._stored: list[TaskBatch] = []
        self._keys = 0
        self._flow_random = Random(f"flows of customers {seed}")

    async def work(self) -> None:
        submits = self._submit_all(), self._submit_all()
        await asyncio.gather(*submits, self._interfere(), self._await_flows(), self._aim())

    @property
    def _is_working(self) -> bool:
        return self.world.scheduler.now < self.world.healed_s - 0.5

    async def _submit_all(self) -> None:
        draw = self.random
        pause_s = 16 * self.world.healed_s / self._tasks_max
        while self._is_working and len(self.expected.tasks) < self._tasks_max:
            await self._submit()
            await asyncio.sleep(draw.choice((0.0, 0.0, 0.05, pause_s)) * draw.random())

    async def _submit(self) -> None:
        draw = self.random
        handler = draw.choice(sorted(self._rules))
        queue = draw.choice(self._queues)
        rule = self._rules[handler]
        count = draw.choice((1, 1, 1, 1, 2, 3, 7))
        values = [draw.randrange(self._values) for _ in range(count)]
        ids, keys = await self._ids(queue, count)
        now_ms = self.clients.loop.clock.wall_ms()
        after = Ids()
        # The ledger must not forget a task that another one waits for.
        if self._stored and draw.random() < self._waiting / 2 and not self.world.options.long_lives:
            after = draw.choice(self._stored[-3:]).ids
        due_ms = now_ms + draw.randrange(30, 900) if draw.random() < self._waiting else 0
        if self._stored and (last := self._stored[-1]).per and draw.random() < 2 * self._waiting:
            # A further step for the same customer, which has the same wait, or none.
            handler = last.handler
            rule = self._rules[last.handler]
            values[0] = self.expected.tasks[next(iter(last.ids))].value
            after, due_ms = draw.choice(((last.after, last.due_ms), (Ids(), 0)))
        # A program may have newer or older code than the nodes.
        per = draw.choice((rule.text, self.world.declared_rule(handler)))
        batch = TaskBatch(
            queue=queue,
            handler=handler,
            ids=ids,
            keys=keys,
            bodies=tuple(map(body_of, values)),
            submitted_ms=now_ms,
            due_ms=due_ms,
            then="enqueue" if due_ms % 3 == 1 else "",
            after=after,
            if_fails=draw.choice(("cancel", "run")) if after else "",
            per="" if draw.random() < self._unmarked else per,
        )
        await self._store(batch, values)

    async def _submit_like(self, like: ValueTask, value: int = 0, **options: Any) -> ValueTask:
        """Submits a task with the same handler, and by default the same value, without asking a node first."""
        task_id = self.random.randbytes(16)
        value = value or like.value
        batch = TaskBatch(
            queue=like.batch.queue,
            handler=like.batch.handler,
            ids=ids_of([task_id]),
            bodies=(body_of(value),),
            submitted_ms=self.clients.loop.clock.wall_ms(),
            per=like.rule.text,
            **options,
        )
        await self._store(batch, [value])
        return self.expected.tasks[task_id]

    async def _store(self, batch: TaskBatch, values: list[int]) -> None:
        judge = self.world.judge
        rule = self._rules[batch.handler]
        queue = batch.queue
        nodes = [each.node for each in self.world.processes.values() if each.alive and each.node]
        is_paused = bool(nodes) and all(queue in node.ledger.paused_queues() for node in nodes)
        for task in self.expected.submitting(batch, rule, values):
            task.awaits_resume = is_paused and bool(rule.ordered) and queue in self.expected.paused
        judge.expected_dependents.submitted(batch)
        await self.clients.append(batch)
        if judge.history.submitted[next(iter(batch.ids))].acknowledged:
            self.expected.acknowledged(batch, self.clients.loop.clock.wall_ms())
            self._stored.append(batch)

    async def _ids(self, queue: str, count: int) -> tuple[Ids, tuple[str, ...]]:
        """Returns the ids for a submit, and their keys if they have some."""
        choice = self.random.random()
        if choice < 0.2:
            self._keys += count
            keys = tuple(f"customer-{self._keys - at}" for at in range(count))
            return Ids((), tuple(keyed_id(queue, key) for key in keys)), keys
        if choice < 0.6:
            with contextlib.suppress(Unreached):
                answers = await self.clients.ask(lambda face: face.propose((c.AllocateIds(count),), 300), 0.4)
                return Ids(((answers[0].start, count),)), ()
        return Ids((), tuple(self.random.getrandbits(128).to_bytes(16, "big") for _ in range(count))), ()

    async def _await_flows(self) -> None:
        """Submits tasks that wait for the flows of tasks which may be merged, before or after these have ended."""
        draw = self._flow_random
        while self._is_working and self.world.has_flows:
            await asyncio.sleep(0.3 * draw.random())
            if merging := [batch for batch in self._stored if self._rules[batch.handler].merges]:
                parent = ids_of([draw.choice(list(draw.choice(merging[-5:]).ids))])
                batch = TaskBatch(
                    handler="post",
                    ids=ids_of([draw.randbytes(16)]),
                    bodies=(b"{}",),
                    after=with_flows(parent, parent),
                    if_fails=draw.choice(("cancel", "run")),
                )
                self.world.judge.expected_dependents.submitted(batch)
                await self.clients.append(batch)

    async def _interfere(self) -> None:
        """Does what people do with tasks that were submitted."""
        clients = self.clients
        draw = self.random
        while self._is_working:
            await asyncio.sleep(0.5 * draw.random())
            if not self._stored:
                continue
            choice = draw.random()
            batch = draw.choice(self._stored[-5:])
            task_id = draw.choice(list(batch.ids))
            dead = self._those(LifeStage.DEAD)
            running = self._those(LifeStage.CLAIMED)
            if choice < 0.2 and dead:
                await self._retry_or_close((task := draw.choice(dead)).id)
                await self._submit_like(task)
            elif 0.65 < choice < 0.85 and running:
                await clients.cancel((task := draw.choice(running)).id, running=True)
                await self._submit_like(task)
            elif choice < 0.45:
                await clients.cancel(task_id)
                if choice < 0.3:
                    await asyncio.sleep(draw.choice((0.0, 0.2)))
                    await clients.revive(task_id)
                    await self._submit_like(self.expected.tasks[task_id])
            elif choice < 0.6 and not self.world.options.long_lives:
                self.expected.repeating(batch)
                await self._repeat(batch)
            elif choice < 0.8 and batch.due_ms:
                await self._reschedule(self.expected.tasks[task_id])
            elif choice > 0.85 and await clients.pause(batch.queue):
                await asyncio.sleep(0.05)
                await self._submit_like(self.expected.tasks[task_id])
                await asyncio.sleep(0.5 * draw.random())
                await clients.resume(batch.queue)

    async def _aim(self) -> None:
        """Stops or retries tasks at moments that chance rarely hits, and submits right afterwards."""
        draw = self.random
        clients = self.clients
        await asyncio.sleep(draw.random())
        tasks = [each for each in self.expected.tasks.values() if each.rule.takes_turns]
        if not tasks or self.world.options.long_lives:
            return
        if (like := draw.choice(tasks)).rule.unique:
            first = await self._submit_like(like, value=AIMED_VALUE)
            await self._until_started(first)
            await clients.cancel(first.id, running=True)
        else:
            first = await self._submit_like(like, value=AIMED_VALUE, due_ms=clients.loop.clock.wall_ms() + 50)
            await clients.cancel(first.id)
            await asyncio.sleep(0.1)
            if first.latest_ms < math.inf:  # it is stored
                await self._until_started(
                    await self._submit_like(first, after=ids_of([first.id]), if_fails="run")
                )
            await clients.revive(first.id)
        last = await self._submit_like(first)
        if last.rule.ordered and last.latest_ms < math.inf and draw.random() < 0.4:
            # The end of one task ends the wait of the next, and would give the third its turn.
            await self._submit_like(last, after=ids_of([last.id]), if_fails="run")
            await self._submit_like(last)

    async def _until_started(self, task: ValueTask) -> None:
        while self._is_working and not task.starts:
            await asyncio.sleep(0.02)

    def _those(self, state: LifeStage) -> list[ValueTask]:
        return [each for each in self.expected.tasks.values() if self.expected.state(each) is state]

    async def _reschedule(self, task: ValueTask) -> None:
        """The task waits for its time at least until the answer. Without an answer, nobody knows for how long."""
        due_ms = self.clients.loop.clock.wall_ms() + self.random.choice((0, 600))
        before_ms = task.due_by_ms
        task.due_by_ms = math.inf
        task.due_from_ms = min(task.due_from_ms, due_ms)
        if await self._postponer.reschedule(task.id, due_ms) == MOVED and before_ms < math.inf:
            task.due_by_ms = max(due_ms, self.world.latest_ms() + 1, task.batch.due_ms * task.was_retried)

    async def _repeat(self, batch: TaskBatch) -> None:
        """Does what a program does that has lost the answer. The log keeps no second copy of a delayed task."""
        if batch.due_ms:
            self.world.seen_appended(lambda: self.world.log.append_new([batch]))
        else:
            await self.clients.append(batch)

    async def _retry_or_close(self, task_id: TaskId) -> None:
        if self.random.random() < 0.5:
            await self.clients.revive(task_id)
            return
        with contextlib.suppress(Unreached, ApiError):
            await self.clients.ask(lambda face: decide(face, [task_id], "client", "given up"))

    async def end(self) -> None:
        """Resumes the queues."""
        await self.clients.await_late_pauses()
        for queue in self._queues:
            await self.clients.resume(queue)

    async def guard(self) -> None:
        """If ``attention`` does not show a dead letter that holds back its value, the run ends with open tasks."""
        world = self.world
        expected = self.expected
        attention = Attention(self.clients, stall_ms=0)
        while True:
            await asyncio.sleep(LOOK_S)
            if world.scheduler.now < world.healed_s or not (waiting := self._open_tasks()):
                continue
            letters = [each for each in expected.tasks.values() if expected.holds_back(each)]
            held_back = {each.line for each in letters}
            limited = self._beyond_their_rate(waiting)
            ids = {each.id for each in waiting}
            if all(
                each.line in held_back or each in limited or ids & {*each.batch.after} for each in waiting
            ):
                stalls = await attention.look() if letters else []
                shown = {stall.task for stall in stalls if stall.cause == "dead_first"}
                for task in (each for each in letters if id_text(each.id) in shown):
                    world.judge.reached.add("a dead letter holds back its value")
                    await self._retry_or_close(task.id)
                for task in limited:
                    world.judge.reached.add("a value has used up its rate")
                    await self.clients.cancel(task.id)

    def _open_tasks(self) -> list[ValueTask]:
        """A task may also be stored although its submit got no answer."""
        acknowledged = set(self.world.open_tasks())
        expected = self.expected
        unended = (each for each in expected.tasks.values() if expected.state(each) not in TERMINAL)
        return [each for each in unended if each.id in acknowledged or self.world.log.find(each.id)]

    def _beyond_their_rate(self, waiting: list[ValueTask]) -> list[ValueTask]:
        """Returns the tasks that may have to wait for an hour. A claim that was lost may count as a start."""
        claims: Counter[str] = Counter()
        for task in self.expected.tasks.values():
            if (life := self.world.judge.lives.get(task.id)) is not None:
                claims[task.line] += len(life.fences)
        return [
            each
            for each in waiting
            if each.rule.window_ms == HOUR_MS and claims[each.line] >= each.rule.starts
        ]
