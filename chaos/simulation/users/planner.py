"""Simulated people with schedules. Each creates a schedule, changes, pauses and resumes it, fires it by hand, and
deletes it.

Their changes pass through node/operations/change_schedules.py, as those of the HTTP API do. When all faults are
healed, each planner checks that its schedule has caught up. Then it deletes the schedule, because otherwise the run
would never end.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from oncekeeper.chaos.simulation.expected_firings import SCHEDULES, Known
from oncekeeper.chaos.simulation.users.clients import Clients, SimulatedUser, Unreached
from oncekeeper.chaos.simulation.workload import CATCH_UPS, EVERY_MS, HASTY_MS, POLICY, body_of, overlap_of
from oncekeeper.message.envelope import batches_of
from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import ApiError, fresh
from oncekeeper.node.leader.declared_schedules import DECLARED
from oncekeeper.node.local_api import LocalNodeApi
from oncekeeper.node.operations.change_schedules import BY_HAND, change, task_by_hand
from oncekeeper.raft.ledger import commands as c

HANDLERS = ("count", "post", "mail", "pay")
LOOK_S = 0.1
WITHIN_S = 4.0
BEHIND_MS = 300
"""The latest firings may still be missing when people check their schedule, because a clock may be behind, and a
firing takes some time."""
Act = Callable[[LocalNodeApi], Awaitable[Any]]


class Planner(SimulatedUser):
    def __init__(self, clients: Clients, name: str, is_hasty: bool) -> None:
        """``is_hasty``: the schedule fires so often that its tasks would overlap."""
        self.clients = clients
        self._intervals_ms = HASTY_MS if is_hasty else EVERY_MS
        world = self.world = clients.world
        self.name = name
        self.random = world.random
        self.timetables = world.judge.timetables
        self._asked = 0
        self._with_rules = list(world.rules)

    @property
    def quiet(self) -> bool:
        """Whether the schedule will not fire any more."""
        known = self.timetables.known.get(self.name)
        return known is None or (known.owner == DECLARED and known.paused)

    async def work(self) -> None:
        world = self.world
        while world.scheduler.now < world.healed_s - 0.2:
            await asyncio.sleep(0.1 + (0.3 if world.pausing else 0.6) * self.random.random())
            await self._act(self.timetables.known.get(self.name))

    async def end(self) -> None:
        """Checks that no firing is missing. Afterwards ``guard`` deletes the schedule (or pauses it, if the code
        declares it), and does so again if a late request restores it."""
        world = self.world
        name = self.name
        while world.scheduler.now < world.healed_s + LOOK_S:
            await asyncio.sleep(LOOK_S)
        wall_ms = self.clients.loop.clock.wall_ms() - BEHIND_MS
        until = world.scheduler.now + 30
        while self.timetables.behind(name, wall_ms):
            if world.scheduler.now > until:
                world.judge.violated(
                    SCHEDULES,
                    f"schedule {name} owes what was due up to {wall_ms}: {self.timetables.known[name]}",
                )
                return
            await asyncio.sleep(LOOK_S)

    async def guard(self) -> None:
        while True:
            if not self.quiet:
                is_coded = self.timetables.known[self.name].owner == DECLARED
                await (self._pause(True) if is_coded else self._delete())
            await asyncio.sleep(LOOK_S)

    async def _act(self, known: Known | None) -> None:
        draw = self.random.random()
        if known is None:
            if self.name not in POLICY:  # a schedule with a handler's name belongs to the application's code
                await self._put(self._timetable())
        elif draw < (0.7 if self.world.pausing else 0.3):
            await self._pause(not known.paused)
        elif known.paused and draw < 0.6:
            await self._pause(False)
        elif draw < 0.45:
            await self._fire(known)
        elif known.owner == DECLARED:
            self.world.deploy()
        elif draw < 0.75:
            await self._put(self._timetable())
        elif draw < 0.85:
            await self._put(known.timetable)
        else:
            await self._delete()

    def _timetable(self) -> c.Timetable:
        draw = self.random
        when = f"every {draw.choice(self._intervals_ms)}ms"
        handler = draw.choice(HANDLERS)
        body = b'{"n": %d}' % draw.randrange(9)
        if self._with_rules and self.world.options.overlaps:
            handler = draw.choice(self._with_rules)
            body = body_of(0)
        return c.Timetable(when, "", handler, "default", body, 0, draw.choice(CATCH_UPS))

    def _by(self) -> str:
        self._asked += 1
        return f"planner of {self.name}, {self._asked}"

    async def _change(self, by: str, command: Callable[[], c.Command]) -> None:
        async def act(face: LocalNodeApi) -> None:
            await fresh(face)
            await change(face, self.name, command())

        self.world.judge.note("planner", "ASKS", None, by)
        if await self._told(act):
            self.world.judge.note("planner", "TOLD", None, by)
            self.timetables.told(by)

    async def _told(self, act: Act) -> bool:
        try:
            await self.clients.ask(act, WITHIN_S)
        except Unreached:
            return False
        except ApiError as error:
            self.world.judge.note("planner", "REFUSED", None, str(error))
            return False
        return True

    async def _put(self, timetable: c.Timetable) -> None:
        by = self._by()
        # Some requests say "allow", so that a schedule may also change in nothing but its overlap.
        overlap = overlap_of(timetable.when, timetable.catch_up) if self._asked % 4 else "allow"
        await self._change(by, lambda: c.PutSchedule(self.name, timetable, BY_HAND, by, wall_ms(), overlap))

    async def _pause(self, paused: bool) -> None:
        by = self._by()
        await self._change(by, lambda: c.PauseSchedule(self.name, paused, by, wall_ms()))

    async def _delete(self) -> None:
        by = self._by()
        await self._change(by, lambda: c.DeleteSchedule(self.name, BY_HAND, by))

    async def _fire(self, known: Known) -> None:
        """Fires the schedule by hand. The client chooses the task's id, and repeats the request until it gets an
        answer."""
        task_id = self.random.getrandbits(128).to_bytes(16, "big")
        message = task_by_hand(self.name, known.timetable, task_id, "planner")
        history = self.world.judge.history
        t_ns = self.world.judge.t_ns
        policy = POLICY[message.handler]
        history.submit([task_id], policy, acknowledged=False, t_ns=t_ns)
        self.world.note_fired(*batches_of([message]))
        for _ in range(2):
            if await self._told(lambda face: face.append(batches_of([message]))):
                history.submit([task_id], policy, acknowledged=True, t_ns=self.world.judge.t_ns)
                return
