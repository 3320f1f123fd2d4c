"""Simulated clients. They submit tasks, submit again if they get no answer, cancel and retry tasks, resolve
tasks in doubt, and read.

They run on an event loop of their own, which never dies. Their requests go to the node's ``LocalNodeApi``, like
those of the HTTP API. The request or its answer may be lost if the node dies. Clients write tasks to the log
themselves, as clients on the same machine do. If the outcome is unknown, they write the same tasks again.
"""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import Awaitable, Callable, Coroutine
from random import Random
from typing import Any, Protocol

import msgspec

from oncekeeper.chaos.invariants.task_life import LifeStage
from oncekeeper.chaos.simulation.machines.loop import ProcessLoop, SimulatedClock, complete
from oncekeeper.chaos.simulation.machines.simulated_writer import SimulatedWriter
from oncekeeper.chaos.simulation.workload import POLICY
from oncekeeper.chaos.simulation.world import EPOCH_MS, LONG_PAUSE, NodeIncarnation, World
from oncekeeper.dedup.ids import Ids, TaskId, keyed_id
from oncekeeper.errors import LogUnusable
from oncekeeper.log.port import UnknownAppend, Unsent
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.api import ApiError, OutcomeUnknown, Unavailable
from oncekeeper.node.local_api import LocalNodeApi
from oncekeeper.node.operations.cancel import cancel
from oncekeeper.node.operations.retry import revive
from oncekeeper.node.operations.rule import RULED, rule
from oncekeeper.raft.ledger import commands as c

REQUEST_S = 2.5
CLIENTS = 2
NAMES = ("pay", "pay", "mail", "mail", "slow", "count", "crunch", "post", "wire", "bad", "bad")

QUICK = ("pay", "mail", "count", "post", "bad")


def random_ids(draw: Random, count: int) -> Ids:
    """Returns random keys as ids. The client library uses such ids, so that submitting works without a node."""
    return Ids((), tuple(draw.getrandbits(128).to_bytes(16, "big") for _ in range(count)))


class Unreached(Exception):
    """No node answered. The outcome is unknown, except if ``surely_not`` is set. ``ended``: the node itself
    reported the failure, and does nothing more for this request.
    """

    def __init__(self, text: str, surely_not: bool = False, ended: bool = False) -> None:
        super().__init__(text)
        self.surely_not = surely_not
        self.ended = ended or surely_not


class SimulatedUser(Protocol):
    """A client with a special job, such as those in chaos/simulation/users/planner.py,
    chaos/simulation/users/postponer.py."""

    @property
    def quiet(self) -> bool:
        """Whether nothing that this client has requested will make new tasks after its work has ended."""
        return True

    async def work(self) -> None:
        """Works until the last fault is healed."""

    async def end(self) -> None:
        """Makes sure that everything that this client has requested comes to an end."""
        return  # most tasks end by themselves

    async def guard(self) -> None:
        """Continues until the end of the run."""
        return


class Clients:
    def __init__(self, world: World) -> None:
        self.world = world
        self.random = world.random
        clock = SimulatedClock(world.scheduler, 1.0, EPOCH_MS)
        self.loop = ProcessLoop(world.scheduler, clock, 2, "client", world.judge.callback_raised)
        # Use only short tasks if a queue stays paused. A task that runs for seconds would stop its partition's
        # position for longer than the ledger remembers tasks.
        self.names = QUICK if world.options.fault == LONG_PAUSE else NAMES
        self._may_pause_late = False
        self.busy = 0
        self._keys = 0
        self.people: list[SimulatedUser] = []
        self.writer: SimulatedWriter | None = None
        """The shared writer. If the run has one, most single tasks go through it."""

    @property
    def quiet(self) -> bool:
        return self.busy == 0 and all(person.quiet for person in self.people)

    def start(self) -> None:
        world = self.world
        for _ in range(CLIENTS):
            self.busy += 1
            world.scheduler.after(0.4, self.loop, self.loop.enter, lambda: self._run(self._client()))
        for person in self.people:
            self.busy += 1
            world.scheduler.after(0.45, self.loop, self.loop.enter, self._begin_person, person)
        world.scheduler.after(1.0, self.loop, self.loop.enter, self._begin_rulings)

    def _begin_person(self, person: SimulatedUser) -> None:
        self._run(self._person(person))

    async def _person(self, person: SimulatedUser) -> None:
        await person.work()
        await person.end()
        self.busy -= 1
        await person.guard()

    def _begin_rulings(self) -> None:
        self._run(self._rule_on_suspects())
        self._run(self._rule_slowly())

    def _run(self, work: Coroutine[Any, Any, None]) -> None:
        """Runs a client, and reports its errors. Otherwise the run would wait for a client that has crashed."""

        def ended(task: Any) -> None:
            if not task.cancelled() and (error := task.exception()) is not None:
                self.world.judge.callback_raised(self.loop, error)

        self.loop.create_task(work).add_done_callback(ended)

    # --- asking a node ------------------------------------------------------------------------------------------

    async def ask(
        self, act: Callable[[LocalNodeApi], Awaitable[Any]], within_s: float = REQUEST_S, name: str = ""
    ) -> Any:
        """Sends a request to this node, or to any node. Raises Unreached, or ApiError if the node refuses."""
        world = self.world
        process = world.processes[name or self.random.choice(world.names)]
        node = process.node
        if not process.alive or node is None:
            raise Unreached(f"{process.name} is down", surely_not=True)
        answer: asyncio.Future[Any] = self.loop.create_future()
        world.scheduler.after(0.0002, process.loop, process.loop.enter, self._serve, process, act, answer)
        done, _ = await asyncio.wait([answer], timeout=within_s)
        if not done:
            raise Unreached(f"{process.name} does not answer")
        try:
            return answer.result()
        except Unavailable as error:
            raise Unreached(str(error), surely_not=True) from error
        except OutcomeUnknown as error:
            raise Unreached(str(error), ended=True) from error
        except ApiError as error:
            if error.details.get("unknown"):
                raise Unreached(str(error), ended=True) from error
            raise

    async def steer(self, act: Callable[[LocalNodeApi], Awaitable[Any]], within_s: float = REQUEST_S) -> Any:
        """Like ``ask``, for a change of a task. It waits for a recovery, as its route does (``needs_handlers``)."""

        async def after_recovery(face: LocalNodeApi) -> Any:
            if face._node.is_restored:
                await face.until_handlers_are_known()
            return await act(face)

        return await self.ask(after_recovery, within_s)

    async def allocate(self, count: int) -> Ids:
        """Returns new range ids; none if the node does not answer."""
        try:
            answers = await self.ask(lambda face: face.propose((c.AllocateIds(count),), 1500))
        except Unreached:
            return Ids()
        return Ids(((answers[0].start, count),))

    async def propose_until_answered(self, command: c.Command) -> None:
        while True:
            try:
                await self.ask(lambda face: face.propose((command,), 1500))
                return
            except Unreached:
                await asyncio.sleep(0.2)

    def _serve(
        self,
        process: NodeIncarnation,
        act: Callable[[LocalNodeApi], Awaitable[Any]],
        answer: asyncio.Future[Any],
    ) -> None:
        node = process.node
        assert node is not None

        async def serve() -> None:
            try:
                result = await act(LocalNodeApi(node))
                error = None
            except (Unavailable, OutcomeUnknown, ApiError) as raised:
                result = None
                error = raised
            except LogUnusable as raised:  # as node/http/server.py does
                result = None
                error = Unavailable(str(raised))
            except (Unsent, UnknownAppend) as raised:
                result = None
                error = OutcomeUnknown(str(raised))
            self.world.scheduler.after(0.0002, self.loop, self.loop.enter, complete, answer, result, error)

        process.loop.create_task(serve())

    # --- what they do -------------------------------------------------------------------------------------------

    async def _client(self) -> None:
        world = self.world
        draw = self.random
        until = world.healed_s - 0.5
        pause_s = 0.2 * until  # longer runs have as many tasks as others
        while world.scheduler.now < until:
            await asyncio.sleep(0.05 + pause_s * draw.random())
            if world.reviving and draw.random() < 0.3:
                await self._revive()
                continue
            choice = draw.random()
            if choice < 0.74 and world.options.values and not world.favoured and draw.random() < 0.75:
                continue  # the customers keep the cluster busy, unless a fault needs certain handlers
            if choice < 0.58:
                await self._submit_run()
            elif choice < 0.74:
                await self._submit_key()
            elif choice < 0.82:
                await self._cancel()
            elif choice < 0.92:
                await self._revive()
            elif choice < 0.95:
                await self._pause()
            else:
                await self._read()
        await self.await_late_pauses()
        await self.resume()
        self.busy -= 1

    async def _submit_run(self) -> None:
        draw = self.random
        name = self._handler()
        count = draw.choice((1, 1, 2, 3, 5, 8))
        ids = await self.allocate(count) or random_ids(draw, count)
        due_ms = 0
        if draw.random() < (0.5 if self.world.walls_wrong else 0.12):
            due_ms = self.loop.clock.wall_ms() + draw.randrange(200, 1500)
        batch = TaskBatch(queue="default", handler=name, ids=ids, bodies=(b"{}",) * count, due_ms=due_ms)
        if due_ms % 2:
            # Without ``submitted_ms`` the delay looks very long, so the task goes to the store of delayed tasks.
            await self.append(msgspec.structs.replace(batch, then="enqueue" if due_ms % 4 == 1 else ""))
        else:
            await self.append(msgspec.structs.replace(batch, submitted_ms=self.loop.clock.wall_ms()))

    def _handler(self) -> str:
        favoured = self.world.favoured
        if favoured and self.random.random() < 0.5:
            return self.random.choice(favoured)
        return self.random.choice(self.names)

    async def _submit_key(self) -> None:
        if self.random.random() < 0.5 or not self._keys or self.world.options.fault == LONG_PAUSE:
            self._keys += 1
        key = f"order-{self._keys}"
        name = self.names[self._keys % len(self.names)]
        ids = Ids((), (keyed_id("default", key),))
        await self.append(TaskBatch(queue="default", handler=name, ids=ids, bodies=(b"{}",), keys=(key,)))

    def with_priority(self, batch: TaskBatch) -> TaskBatch:
        """In some seeds, gives most submits a priority. It is not drawn, so the seed's other choices stay."""
        if not self.world.has_priorities:
            return batch
        number = zlib.crc32(f"{batch.ids} {self.loop.clock.wall_ms()}".encode())
        return msgspec.structs.replace(batch, priority=(None, None, -100, -1, 0, 1, 100)[number % 7])

    def _announce(self, batch: TaskBatch) -> None:
        """Records tasks before they are written. Until there is an answer, their outcome is unknown."""
        judge = self.world.judge
        for task_id in batch.ids:
            if batch.due_ms:
                judge.expected_starts.submitted(task_id, batch.due_ms)
            judge.note("client", "SUBMIT", task_id, batch.handler)
        judge.history.submit(batch.ids, POLICY[batch.handler], acknowledged=False, t_ns=judge.t_ns)

    async def share(self, writer: SimulatedWriter, batches: list[TaskBatch]) -> None:
        """Stores single tasks of one program through the shared writer."""
        judge = self.world.judge
        for batch in batches:
            self._announce(batch)
        while batches:
            told = list(zip(batches, await writer.store(batches), strict=True))
            for batch in (batch for batch, outcome in told if not isinstance(outcome, Exception)):
                judge.history.submit(batch.ids, POLICY[batch.handler], acknowledged=True, t_ns=judge.t_ns)
            if batches := [batch for batch, outcome in told if isinstance(outcome, Unsent | UnknownAppend)]:
                await asyncio.sleep(0.02)  # and write the same ids again

    async def append(self, *together: TaskBatch) -> None:
        world = self.world
        judge = self.world.judge
        batches = [*map(self.with_priority, together)]
        if self.writer is not None and sum(map(len, batches)) == 1 and self.writer.random.random() < 0.7:
            await self.share(self.writer, batches)
            return
        for batch in batches:
            self._announce(batch)
        for _ in range(4):
            await asyncio.sleep(0.002)
            draw = self.random.random()
            stored = draw >= world.log_fails / 2
            if stored:
                appended = world.append(batches)
                world.wake(frozenset(place.partition for place in appended))
            if draw >= world.log_fails:
                for batch in batches:
                    judge.history.submit(batch.ids, POLICY[batch.handler], acknowledged=True, t_ns=judge.t_ns)
                    for task_id in batch.ids:
                        judge.note("client", "SUBMITTED", task_id)
                return
            await asyncio.sleep(0.1)  # the write failed, or its outcome is unknown: write the same ids again
        judge.reached.add("unknown submit")

    def _some(self, state: LifeStage | None = None) -> TaskId | None:
        judge = self.world.judge
        known = [
            each
            for each in judge.history.submitted
            if state is None or ((life := judge.lives.get(each)) is not None and life.state is state)
        ]
        return self.random.choice(known) if known else None

    async def _cancel(self) -> None:
        """Cancels a task. Usually chooses one that was just submitted, so that some cancels come in time."""
        recent = list(self.world.judge.history.submitted)[-4:]
        task_id = self.random.choice(recent) if recent and self.random.random() < 0.6 else self._some()
        if task_id is not None:
            await self.cancel(task_id)

    async def cancel(self, task_id: TaskId, running: bool = False) -> None:
        try:
            await self.steer(lambda face: cancel(face, task_id, "client", timeout_ms=1500, running=running))
        except (Unreached, ApiError) as error:
            if isinstance(error, Unreached) or error.status == 504:
                self.world.judge.expected_starts.cut_short.add(task_id)
            return
        judge = self.world.judge
        judge.note("client", "CANCELLED", task_id)
        judge.reached.add("cancel")
        life = judge.lives.get(task_id)
        if life is not None and life.state is LifeStage.CANCELLED:
            judge.cancelled.add(task_id)

    async def _revive(self) -> None:
        task_id = self._some(LifeStage.DEAD if self.random.random() < 0.7 else LifeStage.CANCELLED)
        if task_id is None or self.world.judge.expected_starts.waits_for_long(task_id):
            return  # do not retry a cancelled task that is due in an hour, because it would not end in this run
        await self.revive(task_id)

    async def revive(self, task_id: TaskId) -> None:
        self.world.judge.note("client", "REVIVE", task_id)
        self.world.judge.cancelled.discard(task_id)
        acknowledged = self.world.values.retrying(task_id)
        try:
            # Do not use retry(), which first checks whether the task is dead. Here we want to test that the ledger
            # itself refuses a wrong request.
            now_ms = self.loop.clock.wall_ms()
            await self.steer(lambda face: revive(face, task_id, "client", now_ms, timeout_ms=1500))
        except Unreached, ApiError:  # it was cancelled before it was stored, or is too old
            return
        self.world.judge.note("client", "RETRIED", task_id)
        acknowledged()

    async def _pause(self) -> None:
        if await self.pause():
            if self.world.options.long_lives:
                # The pause is longer than the ledger remembers the tasks that are cancelled during it.
                await self._submit_run()
                await asyncio.sleep(0.1)
                await self._cancel()
                await asyncio.sleep(2.0 * self.random.random() + 1.0)
            await asyncio.sleep(0.3 * self.random.random())
            await self.resume()

    async def pause(self, queue: str = "default") -> bool:
        try:
            await self.ask(lambda face: face.propose((c.PutQueue(queue, True, "client"),), 1500))
        except Unreached as error:
            self._may_pause_late |= not error.surely_not
            return False
        return True

    async def await_late_pauses(self) -> None:
        """A pause without an answer may still take effect later, when a suspended node continues. Waits until that
        is impossible."""
        if self._may_pause_late:
            await asyncio.sleep(max(0.0, self.world.healed_s + 1.6 - self.world.scheduler.now))

    async def resume(self, queue: str = "default") -> None:
        await self.propose_until_answered(c.PutQueue(queue, False, "client"))

    async def _read(self) -> None:
        """Checks that a read is linearizable: after the barrier, the node knows all that was applied before."""
        judge = self.world.judge
        highest = judge.highest

        async def read(face: LocalNodeApi) -> int:
            await face.barrier(1500)
            return face.ledger.applied_index

        try:
            index = await self.ask(read)
        except Unreached:
            return
        judge.reached.add("barrier")
        if index < highest:
            judge.violated(3, f"a read behind a barrier sees index {index}, and {highest} was applied before")

    # --- resolutions --------------------------------------------------------------------------------------------

    async def _rule_on_suspects(self) -> None:
        """A person who sometimes resolves tasks in doubt, after looking at their effects."""
        world = self.world
        judge = self.world.judge
        while True:
            await asyncio.sleep(0.4)
            if world.scheduler.now < world.people_away_until:
                continue
            # People think before they decide, and the task may have changed by then.
            seen = [(task_id, fence, self.looked_at(task_id)) for task_id, fence in await self._held()]
            await asyncio.sleep(self.random.choice((0.0, 0.3, 1.0)))
            for task_id, fence, verdict in seen:
                if await self.rule(task_id, verdict, fence):
                    judge.reached.add("a person's ruling")

    async def _rule_slowly(self) -> None:
        """A person who thinks for so long that the task has often been claimed again meanwhile."""
        world = self.world
        while True:
            await asyncio.sleep(0.3)
            held = await self._held()
            if not held or world.scheduler.now < world.people_away_until:
                continue
            task_id, fence = self.random.choice(held)
            verdict = self.looked_at(task_id)
            life = world.judge.lives[task_id]
            for _ in range(30):
                await asyncio.sleep(0.1)
                if life.fence != fence and life.state is LifeStage.SUSPECT:
                    world.judge.reached.add("ruling on a claim of before")
                    break
                if world.scheduler.now > world.healed_s:
                    break
            await self.rule(task_id, verdict, fence)

    def looked_at(self, task_id: TaskId) -> c.Verdict:
        """Returns the verdict of a person who looks at the task's effects."""
        return c.Verdict.EXECUTED if self.world.effects[task_id] else c.Verdict.NOT_EXECUTED

    async def rule(self, task_id: TaskId, verdict: c.Verdict, fence: int) -> bool:
        """Resolves a task in doubt. If there is no answer, tries again with any node, as the command line does."""
        self.world.judge.note("client", "RULES", task_id, f"{verdict.name} under {fence}")
        for _ in range(2):
            try:
                outcomes = await self.ask(
                    lambda face: rule(face, {task_id: fence}, verdict, "human:sim", "looked at it", 1500)
                )
            except Unreached:
                continue
            self.world.judge.reached.add(f"ruling: {outcomes[task_id]}")
            return bool(outcomes[task_id] == RULED)
        return False

    async def _held(self) -> list[tuple[TaskId, int]]:
        """Returns the tasks in doubt that wait for a person, with their fences, as a node lists them."""

        async def listed(face: LocalNodeApi) -> list[tuple[TaskId, int]]:
            runs = face.ledger.suspects(None, 1000)
            return [(each, run.suspect.fence) for run in runs if run.suspect.held_by for each in run.ids]

        name = next((name for name, each in self.world.processes.items() if each.alive and each.node), "")
        try:
            return list(await self.ask(listed, name=name)) if name else []
        except Unreached:
            return []
