"""Whole clusters of coordinators in one thread: one ledger, one log, workers that run when they are told to.

Everything but the coordinator and the ledger is a few lines here: the journal of a node's workers is a dict, an
effect is a counter. A seeded schedule decides what happens next: a step of a worker, an answer of the ledger, the
death of a node, time. After it, the books must balance.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from oncekeeper.chaos.testing.coordinator_driver import CoordinatorDriver, Marks
from oncekeeper.dedup.ids import Ids, TaskId, ids_of
from oncekeeper.log.defaults import LogDefaults
from oncekeeper.log.embedded.log import EmbeddedLog
from oncekeeper.log.memory import MemoryLog
from oncekeeper.log.port import Costs
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.settings import CoordinatorSettings, ValueSettings
from oncekeeper.node.coordinator.waiting.dependents import ended_by
from oncekeeper.node.history.model import Attempt
from oncekeeper.node.operations.reschedule import Rescheduler, Result
from oncekeeper.raft.ledger.answers import Allocated, Answer, Joined
from oncekeeper.raft.ledger.commands import (
    Advance,
    AllocateIds,
    Command,
    Fact,
    Heartbeat,
    Join,
    Proposal,
    RaiseVersion,
    Testify,
    Testimony,
)
from oncekeeper.raft.ledger.events import (
    Deleted,
    Effects,
    LimitChanged,
    SessionClosed,
    SessionOpened,
    ValuesFreed,
)
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.worker.messages import Ended, HandlerInfo, Mode, Part, Report, Work

PARTITIONS = 4
TIMEOUT_MS = 3_000


def handler(name: str, on_doubt: str = "check", retries: int = 3) -> HandlerInfo:
    return HandlerInfo(name, "cpu", "short", False, 10_000, retries, 50, 500, on_doubt, "default")


@dataclass
class World:
    """What all nodes share, and what stands outside of the system."""

    seed: int
    handlers: dict[str, HandlerInfo]
    log: MemoryLog | EmbeddedLog = field(default_factory=lambda: MemoryLog(PARTITIONS))
    ledger: Ledger = field(default_factory=lambda: Ledger(1))
    effects: Counter[TaskId] = field(default_factory=Counter)
    starts: Counter[TaskId] = field(default_factory=Counter)
    now_ms: int = 1_000
    wall_ahead_ms: int = 0
    ready_max: int = 65_536
    bodies_bytes_max: int = 512 << 20
    values: ValueSettings = field(default_factory=ValueSettings)
    served: dict[str, frozenset[str]] = field(default_factory=dict)
    """The queues that each node serves. Nodes that are not named serve all."""
    slots: dict[str, int] = field(default_factory=lambda: {"cpu": 2})
    computes_us: Callable[[World, str], int] | None = None
    """How long tasks of a handler compute now, if that is measured."""
    started: list[tuple[TaskId, int]] = field(default_factory=list)  # each start, by the wall clock
    attempts: list[Attempt] = field(default_factory=list)
    index: int = 0

    def __post_init__(self) -> None:
        self.random = random.Random(self.seed)
        self._sequence = itertools.count(1)
        self.nodes: dict[str, FakeNode] = {}

    def propose(self, commands: tuple[Command, ...]) -> tuple[Answer, ...]:
        self.index += 1
        effects = self.ledger.apply_proposal(
            self.index, Proposal(1, next(self._sequence), commands, self.wall_ms)
        )
        self.applied(effects)
        if any(isinstance(event, SessionOpened | SessionClosed) for event in effects.events):
            for node in list(self.nodes.values()):
                node.assign()
        for event in effects.events:
            if isinstance(event, Deleted | LimitChanged):
                news = m.TasksCancelled(event.ids) if isinstance(event, Deleted) else m.Tick()
                for node in list(self.nodes.values()):
                    node.feed(news)
            elif isinstance(event, ValuesFreed):
                for node in list(self.nodes.values()):
                    if node.coordinator.waits_for(event.keys):
                        node.feed(m.PermitsFreed(event.keys))
        if len(ended := ended_by(effects)):
            for node in list(self.nodes.values()):
                node.feed(m.TasksEnded(ended))
        return effects.answers

    def read(self) -> None:
        """Tells all nodes that there are new tasks in the log."""
        for node in list(self.nodes.values()):
            node.feed(m.MoreToRead(None))

    def tell_grown(self, partitions: set[int]) -> None:
        for node in list(self.nodes.values()):
            node.feed(m.MoreToRead(frozenset(partitions)))

    def work_for_a_moment(self) -> None:
        """Lets each node do all that it can do now. Then 100 ms pass."""
        for node in (each for each in list(self.nodes.values()) if each.alive):
            node.feed(m.MoreToRead(None))
            node.answer_all()
            while node.works:
                node.work_one()
            node.commit()
        self.pass_time(100)

    def applied(self, effects: Effects) -> None:
        """Called with all that the ledger did; tests/support/traces.py writes it down."""

    @property
    def wall_ms(self) -> int:
        return self.now_ms + self.wall_ahead_ms

    def submit(
        self,
        name: str,
        count: int,
        queue: str = "default",
        due_ms: int = 0,
        then: str = "",
        submitted_ms: int = 0,
        after: Ids = Ids(),  # noqa: B008 - immutable
        if_fails: str = "",
        body: bytes = b"{}",
        priority: int | None = None,
    ) -> Ids:
        (answer,) = self.propose((AllocateIds(count),))
        assert isinstance(answer, Allocated)
        ids = Ids(((answer.start, count),))
        batch = TaskBatch(
            queue=queue,
            handler=name,
            ids=ids,
            bodies=(body,) * count,
            due_ms=due_ms,
            then=then,
            submitted_ms=submitted_ms,
            after=after,
            if_fails=if_fails,
            priority=priority,
        )
        self.log.append([batch])
        return ids

    def submit_keys(self, name: str, keys: list[bytes]) -> Ids:
        ids = Ids((), tuple(keys))
        self.log.append([TaskBatch(queue="default", handler=name, ids=ids, bodies=(b"{}",) * len(keys))])
        return ids

    def raise_version(self) -> None:
        self.propose((RaiseVersion(self.ledger.version + 1, tuple(self.ledger.sessions)),))

    def start(self, name: str) -> FakeNode:
        incarnation = self.nodes[name].incarnation + 1 if name in self.nodes else 1
        facts = self.nodes[name].marks if name in self.nodes else {}
        node = self.nodes[name] = self.new_node(name, incarnation)
        node.marks = facts  # journals are kept until nothing asks for them
        node.join()
        node.testify(facts)
        return node

    def new_node(self, name: str, incarnation: int) -> FakeNode:
        return FakeNode(self, name, incarnation)

    def pass_time(self, ms: int) -> None:
        """Ledger time and node time go on together; live nodes beat."""
        self.now_ms += ms
        self.propose((Advance("t", ms),))
        for node in self.nodes.values():
            if node.alive:
                self.propose((Heartbeat(node.session),))
                node.feed(m.Tick())

    def unsettled(self) -> int:
        committed = self.log.committed()
        passed = sum(end - committed.get(number, 0) for number, end in self.log.ends().items())
        return passed + sum(self.log.delays.counts().values())


class FakeNode(CoordinatorDriver[World]):
    """One coordinator with workers that do one step at a time."""

    def __init__(self, world: World, name: str, incarnation: int) -> None:
        settings = CoordinatorSettings(
            node=name,
            testimony_wait_ms=500,
            work_tasks_max=8,
            ready_max=world.ready_max,
            bodies_bytes_max=world.bodies_bytes_max,
            values=world.values,
            served=world.served.get(name, frozenset()),
        )
        super().__init__(world, settings, incarnation)
        self.handlers = world.handlers
        self.queues: dict[int, str] = {}
        """The queue of each partition, for a log that gives every queue partitions of its own."""

    def join(self) -> None:
        (answer,) = self.world.propose((Join(self.name, self.incarnation, TIMEOUT_MS, speaks=NEWEST),))
        assert isinstance(answer, Joined)
        self.session = answer.session
        self.feed(m.HandlersKnown(self.handlers, self.world.slots))
        self.feed(m.SessionBegan(self.session))
        self.assign()

    def testify(self, marks: Marks) -> None:
        """As a restarted node does: marks of the former incarnation, and "never started" for claims without one."""
        for run in self.world.ledger.suspects_of(self.name):
            for task_id in run.ids:
                fact = marks.get((run.suspect.fence, task_id), Fact.NEVER_STARTED)
                testimony = Testimony(run.suspect.fence, ids_of([task_id]), fact)
                self.world.propose((Testify(self.name, self.incarnation, (testimony,)),))

    def assign(self) -> None:
        if not self.alive or not self.session:
            return
        names = sorted({s.node for s in self.world.ledger.sessions.values()})
        committed = self.world.log.committed()
        owners = {number: names[number % len(names)] for number in range(PARTITIONS)} if names else {}
        positions = {number: committed.get(number, 0) for number, name in owners.items() if name == self.name}
        served = {number: self.world.served.get(name, frozenset()) for number, name in owners.items()}
        self.feed(m.Assigned(positions, self.queues, served, costs=self.costs))

    @property
    def costs(self) -> Costs:
        """With ``queues``, the log is like Kafka."""
        return LogDefaults.costs if self.queues else Costs()

    def work_one(self, die_before_report: bool = False) -> None:
        """A worker runs one task of the oldest Work: mark, effect, mark, report."""
        work, at = self.works.popleft()
        task_id = list(work.ids)[at]
        if work.mode is Mode.CHECK:
            ended = Ended.TRUE if self.world.effects[task_id] else Ended.FALSE
        else:
            self.marks[work.fence, task_id] = Fact.STARTED
            self.world.starts[task_id] += 1
            self.world.started.append((task_id, self.world.wall_ms))
            ended = self._run(work, task_id)
        if die_before_report:
            return
        if at + 1 < len(work.bodies):
            self.works.appendleft((work, at + 1))
        now = self.world.now_ms
        computes_us = self.world.computes_us
        report = Report(work.number, (Part(at, 1, ended),), now, now, 100, 1)
        if computes_us is not None:
            us = computes_us(self.world, work.handler)
            report = Report(work.number, report.parts, now, now, us + 100, 1, 1, us)
        self.feed(m.Reported((report,)))

    def _run(self, work: Work, task_id: TaskId) -> Ended:
        draw = self.world.random.random()
        if work.handler.endswith("flaky") and draw < 0.3:
            self.marks[work.fence, task_id] = Fact.FAILED
            return Ended.RAISED
        if draw < 0.02:
            return Ended.CRASHED  # before its effect
        self.world.effects[task_id] += 1
        if draw < 0.04:
            return Ended.CRASHED  # after it
        self.marks[work.fence, task_id] = Fact.FINISHED
        return Ended.DONE

    def kill(self) -> None:
        self.alive = False


class RescheduleCaller:
    """Runs node/operations/reschedule.py on the world's ledger, log and nodes."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.silent: set[str] = set()

    async def propose(self, commands: tuple[Command, ...], timeout_ms: int) -> tuple[Answer, ...]:
        return self.world.propose(commands)

    async def barrier(self, timeout_ms: int) -> None:
        pass

    async def with_log(self, work: Callable[[Any], Any]) -> Any:
        return work(self.world.log)

    async def tell(self, name: str, partitions: frozenset[int]) -> bool:
        node = self.world.nodes[name]
        if name in self.silent or not node.alive:
            return False
        node.feed(m.DelaysChanged(partitions))
        node.answer_all()
        return True

    def steps(self) -> Rescheduler:
        return Rescheduler(
            self.world.ledger,
            propose=self.propose,
            barrier=self.barrier,
            with_log=self.with_log,
            tell=self.tell,
            wall_ms=lambda: self.world.wall_ms,
        )

    def reschedule(self, task_id: TaskId, due_ms: int) -> Result:
        return asyncio.run(self.steps().reschedule(task_id, due_ms))


def run_schedule(world: World, steps: int, kills: float) -> None:
    """A seeded schedule of everything that can happen."""
    rnd = world.random
    for _ in range(steps):
        node = rnd.choice(list(world.nodes.values()))
        draw = rnd.random()
        if not node.alive:
            if draw < 0.05:
                world.start(node.name)
            elif draw < 0.5:
                world.pass_time(rnd.randrange(1, 200))
        elif draw < kills:
            if node.works and draw < kills / 2:
                node.work_one(die_before_report=True)
            node.kill()
        elif draw < 0.45 and node.works:
            node.work_one()
        elif draw < 0.85 and node.asked:
            node.answer_one()
        elif draw < 0.9:
            node.commit()
        elif draw > 0.97:
            world.pass_time(rnd.randrange(1, 100))


def settle_all(world: World, within_ms: int = 500_000) -> None:
    """No more faults: everybody is started, and runs until nothing is unsettled."""
    for name, node in list(world.nodes.items()):
        if not node.alive:
            world.start(name)
    began_ms = world.now_ms
    while (passed_ms := world.now_ms - began_ms) < within_ms:
        for node in list(world.nodes.values()):
            node.answer_all()
            while node.works:
                node.work_one()
            node.commit()
        if world.unsettled() == 0:
            return
        world.pass_time(100 if passed_ms < 10_000 else 500)  # what is left then waits for a long retry delay
    raise AssertionError(f"{world.unsettled()} tasks are still unsettled: {world.ledger.counts()}")
