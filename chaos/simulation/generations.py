"""Simulates what can become of the nodes' disks and of the log: each is kept, is an older copy, or is empty.

    wrong = run_loss(Disaster(disks=("kept", "empty", "empty"), log="kept"), seed=1).wrong

A first cluster works, and is lost. A second one starts with what is left, on the same log. If the second cluster
asks for a recovery, or does not begin to work, an operator recovers it. Then the nodes of the first cluster return.
The two clusters have different ledgers, so chaos/simulation/judge.py cannot follow them. This run is judged by ids
and effects alone.

The older copies are snapshots, which a node cannot distinguish from its own disk.

``run_survivor``, ``run_cut`` and ``run_workers`` simulate other disasters with the same classes.
"""

from __future__ import annotations

import contextlib
import itertools
import sqlite3
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, cast

from msgspec.structs import replace

import oncekeeper.chaos.simulation.world
import oncekeeper.node.recovery.recovery
import oncekeeper.node.recovery.task_recovery
import oncekeeper.node.session.generation
import oncekeeper.node.wiring
from oncekeeper.chaos.simulation.machines.agents import SimulatedAgents
from oncekeeper.chaos.simulation.machines.disk import Disk
from oncekeeper.chaos.simulation.machines.files import SimulatedFiles
from oncekeeper.chaos.simulation.machines.loop import SimulatedClock, current
from oncekeeper.chaos.simulation.machines.machine import DATA, Machine
from oncekeeper.chaos.simulation.machines.nodes import SimulatedNodes
from oncekeeper.chaos.simulation.machines.process import SimulatedRestoreNote
from oncekeeper.chaos.simulation.patches import patched, stand_ins
from oncekeeper.chaos.simulation.workload import HANDLERS, OTHER_QUEUE
from oncekeeper.chaos.simulation.world import EPOCH_MS, PARTITIONS, SESSIONS, RunOptions, World
from oncekeeper.dedup.ids import Ids, TaskId, id_text, keyed_id
from oncekeeper.errors import LogUnusable
from oncekeeper.log.memory import MemoryLog
from oncekeeper.log.port import Fetched, Unsent
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.api import OutcomeUnknown, Unavailable
from oncekeeper.node.node import Node
from oncekeeper.raft.ledger.answers import Allocated
from oncekeeper.raft.ledger.commands import AllocateIds, PutQueue
from oncekeeper.raft.ledger.versions import NEWEST

KEPT, OLDER, EMPTY = STATES = ("kept", "older", "empty")
OPTIONS = RunOptions(nodes=3, faults=False)
STEP_S = 0.1
BACKLOG = 150
LEASE_MS = 2_000
"""Shortened by the same factor as the session timeout of a simulated run."""
_HELD = replace(HANDLERS[0], kind="io", on_doubt="hold")
WAITING = (
    replace(_HELD, name="limited", starts=1, window_ms=150),
    replace(_HELD, name="paused", queue=OTHER_QUEUE),
    replace(_HELD, name="quick"),
)


@dataclass(frozen=True)
class Disaster:
    disks: tuple[str, ...]
    log: str
    runs_on: bool = False
    """The first cluster is not dead. It is cut off from the log, with a backlog in its memory."""

    @property
    def is_hidden(self) -> bool:
        """Whether both the log and some disks have lost data. The log then cannot show the nodes that their ledger
        is old, so the operator must start the recovery without being asked."""
        return self.log != KEPT and self.disks.count(KEPT) < len(self.disks)


def all_losses() -> list[Disaster]:
    stopped = [Disaster(disks, log) for disks in itertools.product(STATES, repeat=3) for log in STATES]
    return stopped + [
        Disaster(disks, KEPT, runs_on=True) for disks in itertools.product((OLDER, EMPTY), repeat=3)
    ]


@dataclass
class GenerationOutcome:
    wrong: list[str] = field(default_factory=list)
    was_recovered: bool = False


class _Unwatched:
    """Takes the place of the judge: it accepts every call, and does nothing."""

    def __getattr__(self, name: str) -> _Unwatched:
        return self

    def __call__(self, *_: object, **__: object) -> None:
        pass

    def __setitem__(self, key: object, value: object) -> None:
        pass


class _Connection(MemoryLog):
    """One node's connection to a log that behaves like PostgreSQL's: all nodes share it, and its ``life`` changes
    when it is restored."""

    def __init__(self, run: DisasterRun) -> None:
        super().__init__(PARTITIONS, run.wall_ms)
        self._run = run
        self._database = run.database
        self.is_cut = False

    @property
    def life(self) -> str:
        return str(self._run.log_life)

    def _write(self, alone: bool = True) -> Any:
        if self.is_cut:
            raise Unsent("simulated: the log is out of reach")
        return super()._write(alone)

    def _query(self, statement: str, values: Any = ()) -> sqlite3.Cursor:
        if self.is_cut:
            raise LogUnusable("simulated: the log is out of reach")
        return super()._query(statement, values)


class _Site:
    """Three machines. They cannot reach the machines of another site."""

    def __init__(self, run: DisasterRun) -> None:
        with stand_ins([(oncekeeper.chaos.simulation.world, "Scheduler", lambda _: run.scheduler)]):
            world = self.world = World(1, OPTIONS)
        self.logs = {name: _Connection(run) for name in world.first}
        world.log = run.programs
        cast(Any, world).log_of = self.logs.__getitem__
        world.judge = world.limits = world.values = cast(Any, _Unwatched())
        world.effects = run.effects
        world.handlers = (*HANDLERS, *WAITING)
        world.crashy = 0.0
        world.speaks = dict.fromkeys(world.machines, NEWEST)
        world.session_ms, world.margin_ms, world.heartbeat_ms = SESSIONS[0]
        cast(Any, world).seen_appended = lambda act: act()
        self.nodes = SimulatedNodes(world)

    def start(self) -> None:
        self.world.names[:] = self.world.first
        self.nodes.stay_down.clear()
        for name in self.world.first:
            self.nodes.start(name)

    def cut_from_log(self, *names: str) -> None:
        """From now on, exactly these nodes do not reach the log."""
        for name, log in self.logs.items():
            log.is_cut = name in names

    def stop(self) -> None:
        self.nodes.stay_down.update(self.world.first)
        for process in list(self.nodes.processes.values()):
            process.die()

    @property
    def working(self) -> list[Node]:
        nodes = (each.node for each in self.nodes.processes.values() if each.alive)
        return [node for node in nodes if node is not None and node.takes_work]

    @property
    def has_refused(self) -> bool:
        """Whether a node has ended, and stays down."""
        return len(self.world.names) < len(self.world.first)


def snapshot_of(machine: Machine) -> Callable[[Machine], None]:
    """Returns a function that gives another machine this one's disk, as it is now."""
    contents = {path: machine.files.read(path) for path in machine.files.disk.names}
    incarnations = {number: each.copy(0) for number, each in machine.incarnations.items()}
    numbers = machine.incarnation, machine.joined

    def give(target: Machine) -> None:
        disk = Disk()
        for key, (path, content) in enumerate(contents.items(), 1):
            disk.add_durable(path, key, content)
        target.files = SimulatedFiles(disk)
        target.files.make_directory(DATA)
        is_own = target.name == machine.name
        target.incarnations = (
            {number: each.copy(0) for number, each in incarnations.items()} if is_own else {}
        )
        target.incarnation, target.joined = numbers if is_own else (0, 0)
        target.is_copy = False

    return give


class DisasterRun:
    def __init__(self, loss: Disaster, seed: int) -> None:
        self.loss = loss
        self.scheduler = World(seed, OPTIONS).scheduler
        self.wall_ms = SimulatedClock(self.scheduler, 1.0, EPOCH_MS).wall_ms
        self.database: sqlite3.Connection = MemoryLog(PARTITIONS)._database
        self.log_life = 1
        self.effects: Counter[TaskId] = Counter()
        self.given: Counter[int] = Counter()
        self.outcome = GenerationOutcome()
        self.programs = _Connection(self)
        self.first = _Site(self)
        self.second = _Site(self)
        self.agents = SimulatedAgents(self.first.world, 2)

    def run(self) -> None:
        first = self.first
        second = self.second
        loss = self.loss
        empty_log = self.database.serialize()
        first.start()
        self._wait(lambda: len(first.working) == 3, 10)
        self._work(first, 0.5)
        older = {name: snapshot_of(machine) for name, machine in first.nodes.machines.items()}
        self._work(first, 0.5)
        older_log = self.database.serialize()
        self._work(first, 2.0)
        if loss.runs_on:
            self._submit("slow", BACKLOG)
            self._wait(lambda: False, 0.3)
            first.cut_from_log(*first.world.first)
        else:
            first.stop()
        self._wait(lambda: False, 1.2)
        if loss.log != KEPT:
            self.database.deserialize(older_log if loss.log == OLDER else empty_log)
            self.log_life += 1
        later = self._submit("post", 3) if loss.log == KEPT else []
        for state, (name, machine) in zip(loss.disks, first.nodes.machines.items(), strict=True):
            if state != EMPTY:
                (older[name] if state == OLDER else snapshot_of(machine))(second.nodes.machines[name])
        self._begin_again()
        if self.outcome.was_recovered:
            first.cut_from_log()
            first.start()
        self._work(second, 1.5)
        self._judge(later)

    def run_survivor(self) -> None:
        first = self.first
        draw = self.scheduler.random
        started: set[TaskId] = set()
        first.world.watch("start", lambda _, work: started.update(work.ids))
        first.start()
        self._wait(lambda: len(first.working) == 3, 10)
        self._pause(first, is_paused=True)
        waiting = self._submit("limited", 40) + self._submit("paused", 40, OTHER_QUEUE)
        self._work(first, 1.0)
        # The survivor's disk stays as it is now. Later tasks run without its knowledge. In the log they lie behind
        # the waiting tasks, which hold back the positions.
        give = snapshot_of(first.nodes.machines["n1"])
        is_resumed = draw.random() < 0.5
        self._pause(first, is_paused=not is_resumed)
        self._submit("quick", 20)
        self._work(first, draw.uniform(0.2, 1.0))
        first.stop()
        self._wait(lambda: False, 1.2)
        unreached = [each for each in waiting[: 40 if is_resumed else None] if each not in started]
        give(self.second.nodes.machines["n1"])
        self._begin_again()
        self._pause(self.second, is_paused=False)
        self._judge([])
        # A node may have been lost between a claim and its start.
        if len(held := [each for each in unreached if not self.effects[each]]) > len(first.logs):
            self.outcome.wrong.append(f"{len(held)} tasks that only waited are in doubt")

    def run_cut(self) -> None:
        site = self.second
        site.start()
        self._wait(lambda: len(site.working) == 3, 10)
        self._work(site, 1.0)
        site.cut_from_log(self.scheduler.random.choice(site.world.first))
        tasks = self._submit("quick", 40)
        self._work(site, 2 * site.world.session_ms / 1000)
        if not all(self.effects[each] for each in tasks):
            self.outcome.wrong.append("tasks wait for a node that is cut from the log")
        if len(site.working) != 2:
            self.outcome.wrong.append("a node that is cut from the log says that it works")
        site.cut_from_log()
        self._wait(lambda: len(site.working) == 3, 10)
        self._work(site, 0.5)
        self._judge([])

    def run_workers(self) -> None:
        first = self.first
        second = self.second
        first.world.coordinate_only = second.world.coordinate_only = True
        first.start()
        self.agents.start()
        self._wait(lambda: len(first.working) == 3 and len(first.working[0].ledger.leases) == 2, 10)
        older_logs: list[bytes] = []
        older: dict[str, Callable[[Machine], None]] = {}

        def copy(*_: object) -> None:
            end()
            older_logs.append(self.database.serialize())
            older.update({name: snapshot_of(machine) for name, machine in first.nodes.machines.items()})

        # In the copies, tasks are claimed that the workers will have run and forgotten.
        end = first.world.watch("remote start", copy)
        self._submit("quick", 20)
        self._work(first, 2.0)
        first.stop()
        self._wait(lambda: False, 1.2)
        self.database.deserialize(older_logs[0])
        self.log_life += 1
        for name, machine in second.nodes.machines.items():
            older[name](machine)
        self.agents.cluster = second.world
        self._begin_again()
        self._work(second, 3.0)
        self._judge([])

    def _pause(self, site: _Site, *, is_paused: bool) -> None:
        process = site.nodes.processes["n2"]
        if process.alive and process.node is not None:
            work = process.node.requests.propose((PutQueue(OTHER_QUEUE, is_paused),))
            process.loop.enter(process.loop.create_task, work)
        self._wait(lambda: False, STEP_S)

    def _begin_again(self) -> None:
        second = self.second
        if not self.loss.is_hidden:
            second.start()
            self._work(second, 0.0, until=lambda: len(second.working) == 3 or second.has_refused)
            if len(second.working) == 3:
                return
        # As `oncekeeper cluster recover` does: all nodes get a copy of one node's store.
        second.stop()
        self._wait(lambda: False, STEP_S)
        machines = list(second.nodes.machines.values())
        left = [each for each, state in zip(machines, self.loss.disks, strict=True) if state != EMPTY]
        whole = [each for each in left if not any("damaged" in path for path in each.files.disk.names)]
        give = snapshot_of(self.scheduler.random.choice(whole) if whole else Machine(second.world, "n1", 1))
        for machine in machines:
            give(machine)
        second.world.restored_ms = self.wall_ms()
        second.start()
        self.outcome.was_recovered = True
        self._wait(lambda: len(second.working) == 3, 20)

    def _judge(self, later: list[TaskId]) -> None:
        """``later``: tasks that were submitted during the outage. Their handler skips tasks that are in doubt."""
        wrong = self.outcome.wrong
        second = self.second
        self._wait(lambda: not self._waiting() and all(self.effects[each] for each in later), 30)
        self._wait(lambda: False, 1.0)
        if len(second.working) < 3:
            wrong.append("the cluster does not work")
        if self.first.working:
            wrong.append("nodes of the former generation work")
        if self.loss.disks == (KEPT,) * 3 and self.outcome.was_recovered != (self.loss.log == EMPTY):
            wrong.append("whole ledgers must ask for a recovery if the log is empty, and only then")
        found: dict[str, Sequence[TaskId]] = {
            "took effect twice": [each for each, count in self.effects.items() if count > 1],
            "was given out twice": [each for each, count in self.given.items() if count > 1],
            "never took effect": self._waiting(),
            "was submitted during the outage, and did not run": [
                each for each in later if not self.effects[each]
            ],
        }
        wrong += [f"{id_text(ids[0])} {what} ({len(ids)} in all)" for what, ids in found.items() if ids]

    def _waiting(self) -> list[TaskId]:
        """Returns the tasks of the log that have had no effect, and do not wait for a person."""
        items = (item for at in range(PARTITIONS) for item in self.programs.read(at, 0, 1 << 30, 1 << 30))
        ids = [each for item in items if isinstance(item, Fetched) for each in item.batch.ids]
        ledgers = [node.ledger for node in self.second.working]
        return [
            each
            for each in ids
            if not self.effects[each] and not any(ledger.describe(each).held_by for ledger in ledgers)
        ]

    # --- programs -----------------------------------------------------------------------------------------------

    def _work(self, site: _Site, span_s: float, until: Callable[[], bool] | None = None) -> None:
        """Programs ask any node for ids, and submit tasks."""

        def step() -> bool:
            process = site.nodes.processes[self.scheduler.random.choice(site.world.first)]
            if process.alive and process.node is not None:
                work = self._submit_numbered(process.node)
                process.loop.enter(process.loop.create_task, work)
            return until is not None and until()

        self._wait(step, span_s if until is None else 5.0)

    async def _submit_numbered(self, node: Node) -> None:
        with contextlib.suppress(Unavailable, OutcomeUnknown):
            await node.until_ids_are_safe(500)
            (answer,) = (await node.requests.propose((AllocateIds(2),), 500)).answers
            if isinstance(answer, Allocated):
                ids = Ids(((answer.start, answer.count),))
                self.given.update(cast(Iterator[int], ids))
                self._append("pay", ids)

    def _submit(self, handler: str, count: int, queue: str = "default") -> list[TaskId]:
        keys = tuple(keyed_id(queue, f"{handler}-{number}") for number in range(count))
        self._append(handler, Ids(keys=keys), queue)
        return list(keys)

    def _append(self, handler: str, ids: Ids, queue: str = "default") -> None:
        bodies = (b"{}",) * len(ids)
        batch = TaskBatch(queue=queue, handler=handler, ids=ids, bodies=bodies, submitted_ms=self.wall_ms())
        partitions = frozenset(place.partition for place in self.programs.append([batch]))
        for site in (self.first, self.second):
            site.world.wake(partitions)

    def _wait(self, is_done: Callable[[], bool], span_s: float) -> None:
        end = self.scheduler.now + span_s
        while self.scheduler.now < end and not is_done():
            then = self.scheduler.now + STEP_S
            self.scheduler.run(then)
            self.scheduler.now = then


def run_loss(
    loss: Disaster, seed: int, plant: Callable[[], Any] = contextlib.nullcontext
) -> GenerationOutcome:
    """``plant`` is a context manager that plants a bug for the time of the run."""
    return tell(DisasterRun.run, loss, seed, plant)


def run_survivor(seed: int, plant: Callable[[], Any] = contextlib.nullcontext) -> GenerationOutcome:
    """Two nodes are lost while tasks wait for a limit and in a paused queue. The third one has lagged behind."""
    return tell(DisasterRun.run_survivor, Disaster((OLDER, EMPTY, EMPTY), KEPT), seed, plant)


def run_cut(seed: int, plant: Callable[[], Any] = contextlib.nullcontext) -> GenerationOutcome:
    """One node reaches the other nodes, but not the log. The others must run its tasks."""
    return tell(DisasterRun.run_cut, Disaster((KEPT,) * 3, KEPT), seed, plant)


def run_workers(seed: int, plant: Callable[[], Any] = contextlib.nullcontext) -> GenerationOutcome:
    """The nodes and the log are restored from a backup. The remote workers live on, and connect again."""
    return tell(DisasterRun.run_workers, Disaster((OLDER,) * 3, OLDER), seed, plant)


def tell(
    story: Callable[[DisasterRun], None],
    loss: Disaster,
    seed: int,
    plant: Callable[[], Any],
    kind: type[DisasterRun] = DisasterRun,
) -> GenerationOutcome:
    """Plays the story on a new run of this kind."""
    shared: list[tuple[Any, str, Any]] = [
        (oncekeeper.node.wiring, "plugin_of", lambda _: SimpleNamespace(is_of_one_machine=False)),
        (SimulatedRestoreNote, "is_exact", False),
        (oncekeeper.node.session.generation, "LEASE_MS", LEASE_MS),
        (oncekeeper.node.recovery.recovery, "LEASE_MS", LEASE_MS),
        (oncekeeper.node.recovery.task_recovery, "LEASE_MS", LEASE_MS),
    ]
    with patched(seed, OPTIONS), stand_ins(shared), plant():
        run = kind(loss, seed)
        try:
            story(run)
        finally:
            run.first.nodes.close()
            run.second.nodes.close()
            run.agents.close()
            current.end()
    return run.outcome
