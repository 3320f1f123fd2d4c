"""The things that all actors of a simulated run share: time, random numbers, links, the task log, the judge, and
switches.

The actors (machines, processes, clients, faults) import this module; it imports none of them. The cluster builds
the world first, and then the actors. All draw from the same random numbers, so a seed gives the same run only as
long as they are built in the same order.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

from oncekeeper.chaos.invariants.task_life import TERMINAL
from oncekeeper.chaos.simulation.expected_limits import ExpectedLimits
from oncekeeper.chaos.simulation.expected_values import ExpectedValues
from oncekeeper.chaos.simulation.judge import Judge
from oncekeeper.chaos.simulation.machines.database import SimulatedDatabase
from oncekeeper.chaos.simulation.machines.links import Links
from oncekeeper.chaos.simulation.machines.loop import Actor, ProcessLoop, Scheduler, SimulatedClock
from oncekeeper.chaos.simulation.machines.network import Network
from oncekeeper.chaos.simulation.workload import (
    HANDLERS,
    OTHER_QUEUE,
    with_limits,
    with_partner,
    with_schedule,
    with_values,
)
from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.dedup.value_rules import parse_rule
from oncekeeper.log.memory import MemoryLog
from oncekeeper.log.port import Fetched
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.cluster.addresses import Address, PeerAddress
from oncekeeper.node.node import Node
from oncekeeper.raft.consensus.base import Limits, Timings
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.worker.messages import Ended, HandlerInfo, Work

PARTITIONS = 6
SPARES = 4
"""The number of extra machines in a run in which members change."""
EPOCH_MS = 1_700_000_000_000
SESSIONS = ((1700, 800, 350), (1300, 300, 300))
"""Session timeout, fence margin and heartbeat in ms. Each run uses one of these triples. With the short one,
sessions lapse early enough for the run to continue afterwards."""
GRACES_MS = ((300, 5000), (1200, 3000), (200, 900))
"""The settings grace_ms and grace_ms_max. Each run uses one of these pairs."""
LATE_MS = (500, 1500, 30_000)
"""How late a firing may be without counting as missed. Each run uses one of these values."""


LATE_SNAPSHOT = "late snapshot"
LINE_IS_CUT = "a line is half stored"
LONG_PAUSE = "a queue stays paused"
"""The name of a fault: the pause is longer than the ledger remembers tasks, and partitions change their owners
during it."""
REMOTE = "remote: "
"""The names of the faults that need remote workers begin with this."""
WORKER_LEASES_MS = (2500, 3000)


@dataclass(frozen=True)
class RunOptions:
    nodes: int = 0
    """The number of nodes. 0: usually three, in every fourth seed five, and in every sixteenth two."""
    faults: bool = True
    only_faults: tuple[int, ...] | None = None
    """Only these of the seed's faults strike, by number. Used to find out which faults a violation needs."""
    fault: str = ""
    """One fault of this kind strikes, instead of the faults of the seed."""
    long_lives: bool = False
    """The ledger forgets dead and cancelled tasks after seconds, and the run lasts much longer than that."""
    upgrade: bool = False
    """The nodes start with an older release, and are upgraded one by one. Without this option that happens in
    every sixth seed."""

    dependents: bool = False
    """Tasks that wait for each other are submitted. Without this option that happens in two of seven seeds."""

    members: bool = False
    """Nodes are added, replaced and removed during the run."""

    limits: bool = False
    """A queue with limits is kept busy. Without this option that happens in one of 24 seeds."""

    poison: bool = False
    """Tasks that kill their process are submitted. Without this option that happens in every tenth seed."""

    bursts: bool = False
    """Single tasks are submitted in bursts, so that nodes join them. Without this option that happens in every
    fifth seed."""

    overlaps: bool = False
    """Schedules with overlap="skip" fire faster than their tasks end. Without this option that happens in every
    13th seed, if it has schedules."""

    economy: bool = False
    """The leader begins its economy (raft/consensus/economy.py) also with few entries. Without this option that
    happens in two of five seeds."""

    writer: bool = False
    """Single tasks go through the shared writer. Without this option that happens in two of eleven seeds."""

    values: bool = False
    """Tasks with rules for their values are submitted. Without this option that happens in three of 19 seeds."""

    only_rule_of: str = ""
    """With ``values``: only this handler has a rule. It gets many tasks with two values, and no deploy changes its
    rule. So a bug in one kind of rule shows in most seeds."""

    workers: int = 0
    """The number of remote workers. Without this option, three of 17 seeds have one to three."""

    diskless: bool = False
    """The nodes are containers without disks, and a database orders their commands."""

    def remote_workers(self, seed: int) -> int:
        if self.diskless:
            return 0
        has_some = self.fault.startswith(REMOTE) or (seed % 17 in (7, 11, 15) and not self.long_lives)
        return self.workers or (1 + seed // 2 % 3 if has_some else 0)

    def has_partner(self, seed: int) -> bool:
        """Whether the run has the limited queue of chaos/simulation/users/partner.py."""
        return self.limits or (seed % 24 == 6 and not self.upgrade and not self.long_lives)

    def has_values(self, seed: int) -> bool:
        """Whether the run has the client in chaos/simulation/users/customers.py."""
        return self.values or self.fault == LINE_IS_CUT or (seed % 19 >= 16 and not self.long_lives)

    def upgrades(self, seed: int) -> bool:
        """Whether the nodes start with an older release, and get the new one during the run.

        Runs with ``long_lives`` upgrade only if ``upgrade`` is set. While the nodes restart in turn, a task may
        stay in the log for longer than the ledger remembers ended tasks, which in these runs is 1.5 s instead of 35
        days."""
        return self.upgrade or (
            seed % 6 == 4 and not (self.members or self.long_lives or self.limits or self.diskless)
        )


class NodeIncarnation(Protocol):
    """A process of a node, as other nodes, clients and the judge see it (chaos/simulation/machines/process.py)."""

    name: str
    loop: ProcessLoop
    node: Node | None
    on_wake: Callable[[frozenset[int] | None], None] | None

    @property
    def alive(self) -> bool: ...

    def die(self) -> None: ...

    def strike(self) -> None: ...


class World:
    def __init__(self, seed: int, options: RunOptions) -> None:
        self.options = options
        self.scheduler = Scheduler(seed)
        self.random = self.scheduler.random
        self.driver = Actor(1)
        """Runs everything that does not belong to a simulated process: faults, links, and the supervisor of the
        nodes."""
        # If one of two nodes loses its disk while a third is added, nobody may lead (docs/operate/cluster.md).
        pair = seed % 16 == 12 and not options.members
        count = options.nodes or (5 if seed % 16 == 3 else 2 if pair else 3)
        self.machines = [f"n{number + 1}" for number in range(count + SPARES * options.members)]
        self.names = self.machines[:count]
        """The nodes of the cluster. This list changes if members change."""
        self.first = tuple(self.names)
        """The nodes with which the cluster began."""
        self.lists: dict[str, tuple[int, dict[str, PeerAddress]]] = {}
        """What each machine's ``cluster.json`` says, if members have changed (node/cluster/roster.py)."""
        self.processes: Mapping[str, NodeIncarnation] = {}
        """The latest process of each node that was started."""
        self.handlers: tuple[HandlerInfo, ...] = HANDLERS
        """The application, in the version that nodes load when they start."""
        self.log = MemoryLog(PARTITIONS, lambda: EPOCH_MS + int(self.scheduler.now * 1000))
        self.database = SimulatedDatabase(self.scheduler, lambda: EPOCH_MS + int(self.scheduler.now * 1000))
        """Its clock is far behind those of the machines."""
        self.burst_handlers: dict[TaskId, str] = {}
        """The tasks of chaos/simulation/users/burster.py, with their handlers. Each has its own row in the log."""
        self.restored_ms = 0
        """When the whole cluster was restored from a backup; 0 again after it has recovered."""
        self.restorer: NodeIncarnation | None = None
        """The node that leads the recovery after a restore."""
        self.ran_in_lost_time: set[TaskId] = set()
        """Tasks that wait in the backup, but took effect after it was made."""
        self.lost_ids = range(0)
        """Ids that were given out after the backup was made. Their tasks took effect."""
        self.effects: Counter[TaskId] = Counter()
        """How often each task took effect."""

        # Settings of the run's nodes, drawn from the seed.
        self.late_ms = self.random.choice(LATE_MS)
        self.deploys_rules = False  # such a deploy restarts all nodes and workers
        self.judge = Judge(self.scheduler, self.log, self.late_ms, self.happened, self.lease_left_ms)
        self.network = Network(self.scheduler, self.machines, on_wire=seed % 8 == 1)
        self.links = Links(self.scheduler, partial(self.happened, "packet"))
        self.compact_entries = self.random.choice((40, 90, 400))
        self.kept_entries = self.random.choice((5, 20))
        # No run is long enough for a transfer to outlast as many compactions as a real leader allows.
        self.transfer_compactions = 0 if options.fault == LATE_SNAPSHOT else Limits().transfer_compactions
        self.crashy = self.random.choice((0.0, 0.01, 0.05))
        """How often a handler kills its worker."""
        self.session_ms, self.margin_ms, self.heartbeat_ms = self.random.choice(SESSIONS)
        self.grace_ms, self.grace_ms_max = GRACES_MS[seed // 2 % 3]

        self.raft_timings = Timings()
        if options.economy or seed % 5 in (1, 3):
            # Many events of a run would end the economy. With impatient_ms=0 the economy continues despite them.
            self.raft_timings = Timings(steady_entries=0, impatient_ms=50 if seed % 5 == 3 else 0)

        # Switches: faults set them, and other actors read them.
        self.healed_s = 0.0
        """The latest time at which the last fault is healed."""
        self.log_fails = 0.0
        """The share of writes to the task log that fail."""
        self.read_s_max = 0.05 if options.values and seed % 3 == 2 else 0.0
        """If above 0, a read of the task log takes up to this time."""
        self.history_full = False
        self.walls_jumped = False
        self.walls_wrong = 0
        """How many faults of wall clocks are active."""
        self.long_work = 0
        """How many active faults need long tasks."""
        self.favoured: list[str] = []
        """Handlers for which clients now submit more tasks."""
        self.reviving = int(self.random.random() < 0.25)
        """If above 0, clients retry dead tasks again and again."""
        self.pausing = self.moving = 0
        """If above 0, people pause their schedules, or reschedule tasks, more often."""
        self.people_away_until = 0.0
        self.loses_wake_ups = True
        """False: the fault that ``wake`` injects has been ended early."""
        self.struck_s = 0.0
        """When a kill last struck that had waited for a step of its process. It may be long after ``healed_s``."""
        self.crash_at: dict[str, str] = {}
        """For each node: the crash point for its next start."""
        self.kill_after_write = ""
        """The next node that does this operation on the log dies right after it."""
        self.has_priorities = seed % 13 in (7, 9, 11, 12)
        self.upgrades = options.upgrades(seed)
        self.old_release = 1 + seed // 6 % (NEWEST - 1)
        """The newest ledger version of the old release, with which the nodes start in a run with an upgrade."""
        self.speaks = dict.fromkeys(self.machines, self.old_release if self.upgrades else NEWEST)
        """For each node: the newest ledger version of the release that the node will run after its next start."""
        self.workers = options.remote_workers(seed)
        self.worker_lease_ms = WORKER_LEASES_MS[seed // 3 % 2]
        self.coordinate_only = bool(self.workers) and seed % 7 % 3 != 2 and not self.upgrades
        """Whether the nodes have no application. Otherwise remote workers get what the nodes have no room for."""
        self.served = {self.names[-1]: OTHER_QUEUE} if seed % 5 == 2 and not self.coordinate_only else {}
        """For each node that does not serve all queues: those that it serves."""
        if options.has_partner(seed):
            self.handlers = with_partner(seed)
        elif seed % 2 == 0 and not self.upgrades and not options.long_lives:  # older releases know no limits
            self.handlers = with_limits(seed)
        if options.has_values(seed):
            self.handlers = with_values(
                self.handlers, seed, options.fault == LINE_IS_CUT, options.only_rule_of
            )
        self.rules = {info.name: rule for info in self.handlers if (rule := parse_rule(info.per))}
        """The rules for values by which the run is judged. Before or after a deploy, the code has other ones."""
        self.has_flows = False
        """Whether handlers submit tasks of other handlers, and clients wait for these flows."""
        self.limits = ExpectedLimits(self.judge, self.handlers)
        expires_ms = {info.name: info.expires_ms for info in self.handlers}
        self.values = ExpectedValues(self.judge, self.limits, self.latest_ms, self._slowest_ms, expires_ms)
        self.run_owner: Callable[[Work, TaskId, Callable[[], None] | None], None] | None = None
        """Calls the handlers, in runs in which handlers submit tasks (chaos/simulation/owners.py)."""
        self._watchers: dict[str, list[Callable[..., None]]] = {}

        self.clocks: dict[str, SimulatedClock] = {}
        """For each node: the clock of its machine."""
        for name in self.machines:
            rate = 1.0 + self.random.choice((0.0, 1e-4, -1e-4, 5e-3, -5e-3)) * self.random.random()
            self.clocks[name] = SimulatedClock(self.scheduler, rate, EPOCH_MS)

    def address(self, name: str) -> PeerAddress:
        at = self.machines.index(name)
        return PeerAddress(Address("127.0.0.1", 7000 + at), Address("127.0.0.1", 8000 + at), 9000 + at)

    def deploy(self) -> None:
        """Deploys another version of the application, with another schedule. Nodes that start from now on load
        it."""
        self.handlers = with_schedule(self.handlers, self.random)

    def declared_rule(self, handler: str) -> str:
        return next(info.per for info in self.handlers if info.name == handler)

    def open_tasks(self) -> list[TaskId]:
        """Returns the acknowledged tasks that have not ended."""
        lives = self.judge.lives
        return [
            submitted.id
            for submitted in self.judge.history.submitted.values()
            if submitted.acknowledged
            and ((life := lives.get(submitted.id)) is None or life.state not in TERMINAL)
        ]

    def process_of(self, node: str) -> NodeIncarnation | None:
        """Returns the running process with this node id. That of a container begins with its machine's name."""
        process = self.processes.get(node.partition("-")[0])
        return process if process and process.node and process.node.config.node_id == node else None

    def lease_left_ms(self, node: str, session: int) -> int:
        """Returns how long the node may still work in this session, by its own clock; 0 if it has stopped its
        work."""
        process = self.process_of(node)
        if process is None or not process.alive or process.node is None:
            return 0
        keeper = process.node.session
        return keeper.lease.left_ms(self.clocks[process.name].lease_ms()) if keeper.session == session else 0

    def promised_grace_ms(self, work: Work) -> int:
        if self.upgrades and not work.grace_ms:
            return 0  # it was claimed under the rules of the old release
        return self.grace_ms_max if work.handler == "wire" else self.grace_ms

    # --- events, which faults wait for --------------------------------------------------------------------------

    def watch(self, kind: str, act: Callable[..., None]) -> Callable[[], None]:
        """Calls ``act`` at every event of this kind, until the returned function is called."""
        watchers = self._watchers.setdefault(kind, [])
        watchers.append(act)

        def end() -> None:
            if act in watchers:
                watchers.remove(act)

        return end

    def is_watched(self, kind: str) -> bool:
        return bool(self._watchers.get(kind))

    def happened(self, kind: str, *args: Any) -> None:
        for act in list(self._watchers.get(kind, ())):
            act(*args)

    # --- what handlers do ---------------------------------------------------------------------------------------

    def latest_ms(self) -> int:
        """Returns the latest time that any node's clock has shown. One node may find that a task is due, and then
        give its partition to another."""
        return max(clock.wall_peak_ms() for clock in self.clocks.values())

    def _slowest_ms(self) -> int:
        return 0 if self.walls_jumped else min(clock.wall_ms() for clock in self.clocks.values())

    def started(self, node: str, work: Work, task_id: TaskId) -> None:
        self.judge.started(node, work, task_id, self.latest_ms())
        self.values.started(task_id)
        self.judge.expected_losses.started(work, task_id)
        if node in self.served:  # clients submit nothing to its queue
            text = f"{id_text(task_id)} starts on {node}, which does not serve its queue"
            self.judge.violated(12, text, task_id)
        if (own := self.burst_handlers.get(task_id, work.handler)) != work.handler:
            text = f"{id_text(task_id)} was submitted for {own}, and starts as a task of {work.handler}"
            self.judge.violated(2, text, task_id)
        if len(work.bodies) > 1 and task_id in self.burst_handlers:
            self.judge.reached.add("single submits joined")
        self.happened("start" if node in self.clocks else "remote start", node, work)

    def effect(self, node: str, work: Work, task_id: TaskId, pid: int) -> None:
        self.effects[task_id] += 1
        self.judge.effect(node, work, task_id, pid)
        self.values.took_effect(task_id)
        self.happened("effect" if node in self.clocks else "remote effect", node, work)

    def check(self, task_id: TaskId, fence: int) -> Ended:
        """A sound check: it looks at the task's effects. Sometimes it cannot tell."""
        self.judge.expected_workers.checked(task_id, fence)
        if self.random.random() < 0.05:
            return Ended.UNSURE
        return Ended.TRUE if self.effects[task_id] else Ended.FALSE

    # --- the task log -------------------------------------------------------------------------------------------

    def log_of(self, node: str) -> MemoryLog:
        """Returns the log as this node reaches it."""
        return self.log

    def append(self, batches: Any) -> Any:
        return self.seen_appended(lambda: self.log.append(batches))

    def seen_appended(self, act: Callable[[], Any]) -> Any:
        """Calls ``act``, and tells the judge what it has appended to the log."""
        before = self.log.ends()
        appended = act()
        for number, end in self.log.ends().items():
            if end == before[number]:
                continue
            for item in self.log.read(number, before[number], 1 << 30, 1 << 30):
                if isinstance(item, Fetched):
                    self.judge.timetables.appended(item.batch)
                    self.note_fired(item.batch)
                    self.values.appended(item.batch)
                    self.judge.placed(number, item.base, item.batch.ids)
        return appended

    def note_fired(self, batch: TaskBatch) -> None:
        """The tasks of schedules obey the rules for values, too. They all have the value 0."""
        is_new = batch.submitted_by.startswith("schedule ") and next(iter(batch.ids)) not in self.values.tasks
        if is_new and batch.handler in self.rules:
            self.values.submitting(batch, self.rules[batch.handler], [0])

    def wake(self, partitions: frozenset[int]) -> None:
        """Tells all nodes that these partitions have new tasks. Some nodes do not get the message. That fault
        ends some seconds after the others, because a task then waits for a second, however quick the cluster is."""
        share = 0.95 if self.loses_wake_ups and self.scheduler.now < self.healed_s + 5 else 1.0
        for process in list(self.processes.values()):
            on_wake = process.on_wake
            if process.alive and on_wake is not None and self.random.random() < share:
                self.scheduler.after(0.0001, process.loop, process.loop.enter, on_wake, partitions)
