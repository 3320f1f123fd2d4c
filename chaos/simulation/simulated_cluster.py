"""A whole simulated cluster with virtual time: machines, nodes, workers, log, clients and faults.

    report = run_seed(7)        # everything follows from the seed

The nodes run their real code (chaos/simulation/machines/process.py). Everything below that code is simulated: the
event loop, the links, the disks, the clocks, the worker processes, and the bytes of the task log. See
docs/internals/simulation.md.
"""

from __future__ import annotations

import contextlib
import gc
import zlib
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from oncekeeper.chaos.invariants import check
from oncekeeper.chaos.invariants.task_life import TERMINAL, LifeStage
from oncekeeper.chaos.recording import events as h
from oncekeeper.chaos.simulation.expected_dependents import DEPENDENTS
from oncekeeper.chaos.simulation.expected_firings import SCHEDULES
from oncekeeper.chaos.simulation.faults.aimed_at_clocks import ALL_DOWN, FIRING, MOVING
from oncekeeper.chaos.simulation.faults.aimed_at_values import deploy_rules, drop_caches
from oncekeeper.chaos.simulation.faults.random_faults import RandomFaults
from oncekeeper.chaos.simulation.machines.agents import SimulatedAgents
from oncekeeper.chaos.simulation.machines.loop import current
from oncekeeper.chaos.simulation.machines.nodes import SimulatedNodes
from oncekeeper.chaos.simulation.machines.process import Process
from oncekeeper.chaos.simulation.machines.simulated_writer import SimulatedWriter
from oncekeeper.chaos.simulation.machines.watchdog import Hung, watching
from oncekeeper.chaos.simulation.owners import Owners
from oncekeeper.chaos.simulation.patches import FORGET_MS, patched
from oncekeeper.chaos.simulation.run_record import Violation, error_text
from oncekeeper.chaos.simulation.users.burster import Burster
from oncekeeper.chaos.simulation.users.chain_submitter import ChainSubmitter
from oncekeeper.chaos.simulation.users.clients import Clients, SimulatedUser
from oncekeeper.chaos.simulation.users.crowder import Crowder
from oncekeeper.chaos.simulation.users.customers import Customers
from oncekeeper.chaos.simulation.users.flooder import Flooder
from oncekeeper.chaos.simulation.users.key_giver import KeyGiver
from oncekeeper.chaos.simulation.users.member_changer import MemberChanger
from oncekeeper.chaos.simulation.users.partner import Partner
from oncekeeper.chaos.simulation.users.pauser import Pauser
from oncekeeper.chaos.simulation.users.planner import Planner
from oncekeeper.chaos.simulation.users.poisoner import Poisoner
from oncekeeper.chaos.simulation.users.postponer import FAR_MS, Postponer
from oncekeeper.chaos.simulation.users.prober import Prober
from oncekeeper.chaos.simulation.users.sharing_programs import SharingPrograms
from oncekeeper.chaos.simulation.users.upgrader import install_new_release
from oncekeeper.chaos.simulation.workload import CODED, HOUR_MS
from oncekeeper.chaos.simulation.world import LONG_PAUSE, PARTITIONS, RunOptions, World
from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.log.delay_port import WaitRow
from oncekeeper.log.port import Fetched
from oncekeeper.node.node import Node
from oncekeeper.raft.ledger.state import LedgerCorrupt
from oncekeeper.raft.ledger.versions import NEWEST

HEALED_S = 40.0
"""All tasks must have ended this long after the last fault was healed."""
LOOK_S = 0.1
COLLECT_EVERY = 8
STEPS_MAX = 200_000
"""The most steps of a run. A normal run has a few thousand, and a run that is stuck for 40 s has tens of
thousands."""
STEPS_A_WORKER = 10_000
FEW_WORKERS = 3
"""So many remote workers are kept busy by the usual clients."""


@dataclass
class RunReport:
    seed: int
    nodes: int
    violations: list[Violation]
    digest: str
    virtual_s: float
    steps: int
    tasks: int
    effects: int
    faults: list[str]
    reached: set[str] = field(default_factory=set)
    events: list[tuple[int, str, str, TaskId | None, str]] = field(default_factory=list)

    @property
    def failed(self) -> bool:
        return bool(self.violations)


class SimulatedCluster:
    def __init__(self, seed: int, options: RunOptions) -> None:
        self.seed = seed
        world = self.world = World(seed, options)
        self.scheduler = world.scheduler
        self.judge = world.judge
        self.judge.history.forgets = options.long_lives
        self.log = world.log
        self.nodes = SimulatedNodes(world)
        self.agents = SimulatedAgents(world, world.workers)
        self.clients = Clients(world)
        self.clients.people = self._people()
        self.faults = RandomFaults(world, self.nodes, self.agents)
        self._searched_for: set[WaitRow] = set()

    @property
    def processes(self) -> dict[str, Process]:
        """The latest process of each node of the cluster."""
        return {name: self.nodes.processes[name] for name in self.world.names}

    def _people(self) -> list[SimulatedUser]:
        """Returns the special clients of this run: some have schedules, and some reschedule delayed tasks."""
        world = self.world
        clients = self.clients
        draw = self.world.random
        names: tuple[str, ...] = draw.choice(((), (), ("a",), ("a", "b"))) if draw.random() < 0.6 else ()
        if draw.random() < 0.12:
            world.deploy()
            names = (*names, CODED)
        if world.options.fault in (FIRING, ALL_DOWN) or world.options.overlaps:
            names = ("a", "b")
        is_hasty = world.options.overlaps or self.seed % 13 == 12
        people: list[SimulatedUser] = [Planner(clients, name, is_hasty) for name in names]
        if draw.random() < 0.3 or world.options.fault == MOVING:
            people.append(Postponer(clients))
        if world.options.members:
            people.append(MemberChanger(clients, self.nodes))
        if self.seed % 8 == 3 and not world.upgrades:
            people.append(KeyGiver(clients, self.seed))
        if world.options.fault == LONG_PAUSE:
            people.append(Pauser(clients))
        if self.seed % 10 == 9 or world.options.poison:
            people.append(Poisoner(clients, self.seed))
        if world.workers > FEW_WORKERS:
            people.append(Flooder(clients, self.seed))
        if self.seed % 5 == 4 or world.options.bursts:
            people.append(Burster(clients, self.seed))
        if (self.seed % 11 in (7, 9) and not world.options.long_lives) or world.options.writer:
            clients.writer = SimulatedWriter(world, clients.loop, self.seed)
            people.append(SharingPrograms(clients, clients.writer))
        if world.options.has_values(self.seed):
            people.append(Customers(clients, self.seed))
            world.run_owner = Owners(world, self.seed).run
        if has_partner := world.options.has_partner(self.seed):
            people.append(Partner(clients, self.seed))
        # A run with a partner needs the chain submitter, which also cancels the partner's blocked dependents.
        if (self.seed % 7 < 2 or world.options.dependents or has_partner) and not world.options.long_lives:
            people.append(ChainSubmitter(clients, self.seed))
            if self.seed % 14 == 1 or world.options.dependents:
                world.run_owner = Owners(world, self.seed).run
                world.has_flows = True
        if self.seed % 3 == 1 and not world.options.long_lives and world.workers <= FEW_WORKERS:
            people.append(Crowder(clients, self.agents, self.seed))
        people.append(Prober(clients, self.seed))
        return people

    def run(self) -> RunReport:
        world = self.world
        for name in world.first:
            self.nodes.start(name)
        self.agents.start()
        self.clients.start()
        self.faults.start()
        install_new_release(world, self.nodes)
        if world.rules:
            deploy_rules(world, self.agents, self.seed)
            drop_caches(world, self.seed)
        self._look()
        try:
            with watching(lambda: self.scheduler.steps):
                self.scheduler.run(self.world.healed_s + HEALED_S + 1.0)
        except Hung as error:
            self.judge.violated(13, f"something spins: {error}")
        except Exception as error:  # noqa: BLE001  # a bug that was planted may show itself anywhere
            self.judge.violated(13, f"a step raised {error_text(error)}")
        if not self.judge.violations:
            self._judge()
        events = repr([event[:3] for event in self.judge.events])
        self.nodes.close()
        self.agents.close()
        self.clients.loop.close_all()
        return RunReport(
            seed=self.seed,
            nodes=len(world.first),
            violations=self.judge.violations,
            digest=f"{self.scheduler.trace:016x}-{zlib.crc32(events.encode()):08x}",
            virtual_s=self.scheduler.now,
            steps=self.scheduler.steps,
            tasks=len(self.judge.history.submitted),
            effects=sum(self.world.effects.values()),
            faults=self.faults.names,
            reached=self.judge.reached,
            events=self.judge.events,
        )

    def _look(self) -> None:
        """Ends the run if all tasks have ended, or at the time limit. Otherwise schedules the next call."""
        now = self.scheduler.now
        if self.scheduler.steps > STEPS_MAX + STEPS_A_WORKER * self.world.workers:
            self.judge.violated(13, f"{self.scheduler.steps:,} steps in {now:.1f} s: something spins")
            return
        if self.world.options.long_lives and now < self.world.healed_s + 3 * FORGET_MS / 1000:
            # continue until the ledger has forgotten the ended tasks, and the leader has checked the parked ones
            pass
        elif now > self.world.healed_s and self.clients.quiet:
            open_ids = self.world.open_tasks()
            if not open_ids and not self.judge.timetables.owed and self._caught_up():
                self.scheduler.clear()
                return
            if now > self.world.healed_s + HEALED_S:
                self._stuck(open_ids)
                return
            if not open_ids:
                self._hasten_search()
        elif now > self.world.healed_s + HEALED_S:
            text = f"{HEALED_S:.0f} s after healing {self.clients.busy} clients still wait for an answer"
            self.judge.violated(13, text)
            return
        self.scheduler.after(LOOK_S, self.world.driver, self._look)

    def _caught_up(self) -> bool:
        nodes = [each.node for each in self.processes.values()]
        if not all(each.alive for each in self.processes.values()) or not all(nodes):
            return False
        if self.log.committed() != self.log.ends() or self._kept() or self._leftovers():
            return False
        ledgers = {(s.ledger.applied_index, s.ledger.version) for s in nodes if s is not None}
        return len(ledgers) == 1 and (not self.world.upgrades or ledgers.pop()[1] == NEWEST)

    def _leftovers(self) -> list[str]:
        """Returns what workers, nodes and ledgers still keep of ended tasks."""
        found = [*self.agents.leftovers()]
        for name, process in self.processes.items():
            if process.node is not None:
                ledger = process.node.ledger
                ended = filter(self.world.values.needs_no_permit, ledger.values.permits)
                found += [
                    f"{id_text(each)} has ended, and still has a permit in the ledger of {name}"
                    for each in ended
                ]
                found += [f"the firing {each} is still in the ledger of {name}" for each in ledger.firings]
        return found

    def _kept(self) -> list[WaitRow]:
        """Returns the rows that are still in the store of delayed tasks. Leaves out rows that are due long after
        the run, and that only the leader's slow search (node/leader/delay_cleaner.py) would delete."""
        rows = []
        until_ms = self.clients.loop.clock.wall_ms() + FAR_MS // 8
        for row in self.log.delays.due(range(PARTITIONS), 1 << 50, None, 1000):
            ids = [task_id for _, item in self.log.delays.fetch([row]) for task_id in item.batch.ids]  # type: ignore[union-attr]
            if row.due_ms > until_ms and all(self._may_leave_a_row(each, until_ms) for each in ids):
                self.judge.reached.add("a row outlives its task")
            else:
                rows.append(row)
        return rows

    def _may_leave_a_row(self, task_id: TaskId, until_ms: int) -> bool:
        """Whether the task has ended in such a way that nobody could delete its row: a cancel or a reschedule was
        cut short, or the task started because a clock was far ahead."""
        life = self.judge.lives.get(task_id)
        expected = self.judge.expected_starts
        if life is None or life.state not in TERMINAL:
            return False
        return task_id in expected.cut_short or (bool(life.fences) and expected.latest_ms(task_id) > until_ms)

    def _hasten_search(self) -> None:
        """Starts the leader's search for rows of ended tasks, if a row was written after its task was moved,
        replaced or cancelled. The leader would otherwise search only long after the run. The run ends only when
        the search has deleted that row."""
        rows = {row for row in self._kept() if self._was_stored_late(row)} - self._searched_for
        if not rows:
            return
        for process in self.processes.values():
            node = process.node if process.alive else None
            # With two nodes, the follower applies an entry first. A leader that is behind would keep the row.
            if node is not None and node.jobs.leads() and node.ledger.applied_index >= self.judge.highest:
                self._searched_for |= rows
                self.judge.reached.add("the leader searches for a row")
                self.scheduler.after(0.0, process.loop, process.loop.enter, _search, node)

    def _was_stored_late(self, row: WaitRow) -> bool:
        found = (item for _, item in self.log.delays.fetch([row]) if isinstance(item, Fetched))
        return any(
            self.judge.expected_starts.was_stored_late(each) or self._has_long_debounce(each, row)
            for item in found
            for each in item.batch.ids
        )

    def _has_long_debounce(self, task_id: TaskId, row: WaitRow) -> bool:
        task = self.world.values.tasks.get(task_id)
        left_ms = row.due_ms - self.clients.loop.clock.wall_ms()
        return task is not None and task.rule.debounce_ms > 0 and 1000 * HEALED_S < left_ms < 2 * HOUR_MS

    def _stuck(self, open_ids: list[TaskId]) -> None:
        lives = self.judge.lives
        if open_ids:
            states = [
                f"{id_text(each)} {lives[each].state.value if each in lives else 'new'}" for each in open_ids
            ]
            text = f"{HEALED_S:.0f} s after healing {len(open_ids)} tasks are open: {', '.join(states[:8])}"
            self.judge.violated(13, text, *open_ids[:8])
            return
        if owed := sorted(self.judge.timetables.owed):
            text = f"{HEALED_S:.0f} s after healing firings that were decided are not in the log: {owed[:8]}"
            self.judge.violated(SCHEDULES, text)
            return
        if leftovers := self._leftovers():
            self.judge.violated(13, f"{HEALED_S:.0f} s after healing {', '.join(leftovers[:8])}")
            return
        ledgers = {
            name: (each.node.ledger.applied_index, each.node.ledger.version) if each.node else None
            for name, each in self.processes.items()
        }
        behind = {
            number: (position, end)
            for (number, position), end in zip(
                self.log.committed().items(), self.log.ends().values(), strict=True
            )
            if position != end
        }
        self.judge.violated(
            13,
            f"{HEALED_S:.0f} s after healing: applied {ledgers}; positions short of their ends: {behind}; "
            f"delayed: {self._kept()}",
        )

    def _judge(self) -> None:
        judge = self.judge
        for name, process in self.processes.items():
            assert process.node is not None
            ledger = process.node.ledger
            if ledger.applied_index < judge.highest:
                text = f"{name} applied up to {ledger.applied_index}, and {judge.highest} was applied before"
                judge.violated(11, text)
                return
            judge.digest(name, ledger.applied_index, ledger)
            try:
                ledger.check_invariants()
            except LedgerCorrupt as error:
                judge.violated(10, f"the ledger of {name} contradicts itself: {error}")
                return
            judge.timetables.compare(name, ledger)
            if self.world.options.long_lives:
                continue  # the ledger has forgotten tasks, so its counters are lower
            counts = ledger.counts()
            judge.history.counted = h.Counted(counts.executed, counts.dead, counts.cancelled, counts.suspect)
        parked = {task.id for kind in ("dead", "suspect") for _, task in self.log.parked(kind, 0, 10**6)}
        judge.history.parked = parked
        self._judge_restore()
        for found in check.judge(judge.history):
            for sentence in found.wrong:
                ids = tuple(each for each in judge.history.submitted if id_text(each) in sentence)
                judge.violated(found.invariant.number, sentence, *ids)
        for task_id, life in judge.lives.items():
            count = self.world.effects[task_id]
            unseen = life.state is LifeStage.EXECUTED and count == 0 and life.by != "policy:skip"
            if unseen and life.into is None and task_id in judge.history.submitted:
                judge.violated(2, f"{id_text(task_id)} is executed, and never took effect", task_id)

        if not self.world.lost_ids:  # otherwise the backup may lack what a handler submitted
            for task_id in judge.expected_dependents.lost():
                text = f"{id_text(task_id)} is executed, and what its handler submitted is lost"
                judge.violated(DEPENDENTS, text, task_id)

    def _judge_restore(self) -> None:
        """Checks that no task that ran between the backup and the restore has run again, and that no id of that
        time was given out again."""
        world = self.world
        judge = self.judge
        ran = self.world.ran_in_lost_time
        revived = {each.id for each in judge.history.decisions if isinstance(each, h.Revived)}
        for task_id in sorted(ran, key=id_text):
            # Allowed if a person has let it run again.
            if world.effects[task_id] > 1 and task_id not in revived:
                judge.violated(2, f"{id_text(task_id)} ran in the lost time, and again", task_id)
            del judge.history.submitted[task_id]
        # Leave these tasks out of the history, because their first effect has no claim, which the other checks
        # would report.
        judge.history.effects[:] = [each for each in judge.history.effects if each.id not in ran]
        twice = [each for each in judge.history.submitted if each in world.lost_ids]
        if twice:
            judge.violated(2, f"{len(twice)} ids of the lost time were given out again", *twice[:8])


def _search(node: Node) -> None:
    node._spawn(node.jobs.delay_cleaner.sweep())


def run_seed(
    seed: int, options: RunOptions | None = None, plant: Callable[[], Any] | None = None
) -> RunReport:
    """Runs one seed. ``plant`` is a context manager that plants a bug for the time of the run."""
    collecting = gc.isenabled()
    gc.disable()  # otherwise the time of garbage collections would depend on earlier runs
    try:
        planted = plant() if plant is not None else contextlib.nullcontext()
        options = options or RunOptions()
        with patched(seed, options), planted:
            return SimulatedCluster(seed, options).run()
    finally:
        current.end()
        if collecting:
            gc.enable()
        if seed % COLLECT_EVERY == 0:
            # the objects of a cluster refer to each other, so only the garbage collector can free them
            gc.collect()
