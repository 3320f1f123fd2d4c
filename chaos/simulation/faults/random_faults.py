"""Random faults, and how they are healed.

The seed decides which faults strike, and when. Each has a healer, which runs at the latest when the run's time for
faults is over. A fault may strike several times, and several faults may overlap. Only one node in each run may lose
its disk, because a majority of the disks must survive.
"""

from __future__ import annotations

import errno

import oncekeeper.node.coordinator.waiting.delay_rules
from oncekeeper.chaos.recording import events as h
from oncekeeper.chaos.simulation.faults.aimed_at_clocks import AimedAtClocks
from oncekeeper.chaos.simulation.faults.aimed_at_letters import LETTERS_FOR_S, AimedAtLetters
from oncekeeper.chaos.simulation.faults.aimed_faults import AimedFaults
from oncekeeper.chaos.simulation.faults.pauses import Pauses
from oncekeeper.chaos.simulation.faults.slowness import SLOW_FOR_S, Slowness
from oncekeeper.chaos.simulation.faults.strikes import FaultKinds, Healer, slow_down
from oncekeeper.chaos.simulation.machines.agents import SimulatedAgents
from oncekeeper.chaos.simulation.machines.database import OUTAGE
from oncekeeper.chaos.simulation.machines.files import any_bit
from oncekeeper.chaos.simulation.machines.nodes import SimulatedNodes
from oncekeeper.chaos.simulation.world import LONG_PAUSE, World
from oncekeeper.node.cluster.config import CRASH_STEPS, DELAY_STEPS, SCHEDULE_STEPS

# the real value, before chaos/simulation/patches.py changes it
RETRY_HAND_ON_MS = oncekeeper.node.coordinator.waiting.delay_rules.RETRY_HAND_ON_MS
BEGIN_S = 0.6
LONG_S = 6.0
"""How long clients work in a run in which the ledger forgets tasks."""
PAUSE_S = 10.0
"""How long clients work in such a run if a queue also stays paused."""
STEPS = CRASH_STEPS + DELAY_STEPS + SCHEDULE_STEPS


class RandomFaults(AimedFaults, AimedAtClocks, AimedAtLetters, Pauses, Slowness):
    def __init__(self, world: World, nodes: SimulatedNodes, agents: SimulatedAgents) -> None:
        super().__init__(world, nodes, agents)
        world.healed_s = 2.0 + 1.5 * world.random.random()
        self._kinds: FaultKinds = {
            "kill": (5, self._kill),
            "kill at a file operation": (4, self._kill_at_file),
            "kill between log writes": (3, self._kill_between_writes),
            "crash point": (4, self._crash_point),
            "kill the leader": (3, self._kill_leader),
            "kill a worker": (2, self._kill_worker),
            "stay down": (2, self._stay_down),
            "pause": (4, self._pause),
            "pause the leader": (2, self._pause_leader),
            "isolate": (4, self._isolate),
            "isolate the leader": (3, self._isolate_leader),
            "cut a pair": (2, self._cut_pair),
            "all apart": (1, self._all_apart),
            "one way": (3, self._one_way),
            "flapping": (2, self._flapping),
            "slow links": (2, self._slow_links),
            "power loss of one": (3, self._power_one),
            "power loss of all": (3, self._power_all),
            "disk error": (3, self._disk_error),
            "disk full": (2, self._disk_full),
            "rotten disk": (2, self._rot),
            "new disk": (1, self._new_disk),
            "wall clock": (3, self._wall_clock),
            "log fails": (2, self._log_fails),
            "history is full": (1, self._history_full),
            "stop and start": (2, self._stop),
            **self.slowness(),
            **self.aimed(),
            **self.aimed_at_evidence(),
            **self.aimed_at_times(),
            **self.aimed_at_workers(),
            **self.aimed_at_letters(),
            **self.pauses(),
        }
        if world.options.diskless:
            self._kinds["the database restarts"] = (12, world.database.restart)
            self._kinds["the database fails over"] = (8, lambda until: world.database.restart(until, True))
            self._kinds[OUTAGE] = (4, self.long_outage)

    @property
    def kinds(self) -> list[str]:
        return list(self._kinds)

    def needs_s(self, name: str) -> float:
        return (
            super().needs_s(name)
            or self.remote_needs_s(name)
            or self.pause_needs_s(name)
            or LETTERS_FOR_S.get(name, 0.0)
            or SLOW_FOR_S.get(name, 0.0)
        )

    def start(self) -> None:
        world = self.world
        draw = self.random
        long_lives = world.options.long_lives
        if long_lives:
            world.healed_s = PAUSE_S if world.options.fault == LONG_PAUSE else LONG_S
        if long_lives and not world.options.fault:
            # Some faults stop a position for longer than the ledger remembers ended tasks, and the log then
            # delivers these tasks again. That cannot happen in reality, where the ledger remembers them for weeks,
            # not seconds.
            return
        if not world.options.faults:
            world.healed_s = 2.5
            return
        names = self.kinds
        weights = [weight for weight, _ in self._kinds.values()]
        drawn = [draw.choices(names, weights)[0] for _ in range(draw.choice((1, 1, 2, 2, 3, 6)))]
        if world.options.fault:
            drawn = [world.options.fault]
        needed_s = max(self.needs_s(name) for name in drawn)
        world.healed_s = max(world.healed_s, BEGIN_S + needed_s + 0.5)
        span = world.healed_s - BEGIN_S
        for name in drawn:
            need = self.needs_s(name)
            at = BEGIN_S + min(span * 0.9, span - need) * draw.random()
            until = min(world.healed_s, at + max(need, span * draw.random() ** 1.5 + 0.1))
            only = world.options.only_faults
            if only is None or len(self.names) in only:
                world.scheduler.at(at, world.driver, self._strike, name, until)
            self.names.append(name)
        world.scheduler.at(world.healed_s, world.driver, self._heal_all)

    def _strike(self, name: str, until: float) -> None:
        world = self.world
        world.judge.reached.add(f"fault: {name}")
        world.judge.note("driver", "FAULT", None, f"{name} until {until:.3f}")
        world.judge.history.faults.append(h.Fault(world.judge.t_ns, "FAULT", name))
        healer = self._kinds[name][1](until)
        world.scheduler.at(until, world.driver, self._heal, name, healer)

    def _heal(self, name: str, healer: Healer | None) -> None:
        if healer is not None:
            healer()
        self.world.judge.note("driver", "HEAL", None, name)
        self.world.judge.history.faults.append(h.Fault(self.world.judge.t_ns, "HEAL", name))

    def _heal_all(self) -> None:
        world = self.world
        world.network.heal_all()
        world.log_fails = 0.0
        world.history_full = False
        world.kill_after_write = ""
        self.nodes.stay_down.clear()
        for machine in self.nodes.machines.values():
            machine.files.mend()
            machine.workers_hang_until = 0.0
        for name in world.names:
            self.nodes.start(name)
        world.judge.note("driver", "HEALED")

    # --- processes --------------------------------------------------------------------------------------------

    def _kill(self, until: float) -> None:
        self._kill_soon(self._name())

    def _kill_leader(self, until: float) -> None:
        self._kill_soon(self._leader())

    def _kill_at_file(self, until: float) -> None:
        process = self._process(self._name())
        if process is not None:
            process.files_left = self.random.randrange(1, 60)

    def _kill_between_writes(self, until: float) -> Healer:
        world = self.world
        world.kill_after_write = self.random.choice(
            ("append", "drop_parked", "drop_parked", "park", "commit")
        )
        world.reviving += 1
        world.favoured.append("bad")

        def heal() -> None:
            world.kill_after_write = ""
            world.reviving -= 1
            world.favoured.remove("bad")

        return heal

    def _crash_point(self, until: float) -> None:
        """Kills the node, and sets a crash point for its next start."""
        name = self._name()
        self.world.crash_at[name] = f"{self.random.choice(STEPS)}:{self.random.randrange(1, 12)}"
        self._kill_now(name)

    def _kill_worker(self, until: float) -> None:
        machine = self.nodes.machines[self._name()]
        if machine.workers:
            machine.workers[self.random.choice(sorted(machine.workers))].die(-9)

    def _stay_down(self, until: float) -> Healer:
        return self._keep_down(self._name())

    def _pause(self, until: float) -> None:
        self._hold(self._name(), until)

    def _pause_leader(self, until: float) -> None:
        self._hold(self._leader(), until)

    # --- links ------------------------------------------------------------------------------------------------

    def _isolate(self, until: float) -> Healer:
        return self._cut(self._around(self._name()))

    def _isolate_leader(self, until: float) -> Healer:
        return self._cut(self._around(self._leader()))

    def _cut_pair(self, until: float) -> Healer:
        a, b = self.random.sample(self.world.names, 2)
        return self._cut([(a, b), (b, a)])

    def _all_apart(self, until: float) -> Healer:
        names = self.world.names
        return self._cut([(a, b) for a in names for b in names if a != b])

    def _one_way(self, until: float) -> Healer:
        """One node receives nothing, or sends nothing, or one direction between two nodes is cut."""
        name = self.random.choice((self._name(), self._leader()))
        style = self.random.randrange(3)
        others = [other for other in self.world.names if other != name]
        if style == 0:
            return self._cut([(other, name) for other in others])
        if style == 1:
            return self._cut([(name, other) for other in others])
        return self._cut([(name, self.random.choice(others))])

    def _flapping(self, until: float) -> Healer:
        world = self.world
        pairs = self._around(self._name())
        period = 0.1 + 0.5 * self.random.random()
        heal = self._cut(pairs)

        def flap(cut: bool) -> None:
            if world.scheduler.now >= until:
                return
            for source, target in pairs:
                (world.network.cut if cut else world.network.heal)(source, target)
            world.scheduler.after(period, world.driver, flap, not cut)

        world.scheduler.after(period, world.driver, flap, False)
        return heal

    def _slow_links(self, until: float) -> Healer:
        paths = [self.world.network.path(*pair) for pair in self._around(self._name())]
        return slow_down(paths, 0.05, 0.2)

    # --- disks ------------------------------------------------------------------------------------------------

    def _power_one(self, until: float) -> None:
        self.nodes.power_off(self._name(), self._loss())

    def _disk_error(self, until: float) -> None:
        files = self.nodes.machines[self._name()].files
        operation = self.random.choice(("fdatasync", "pwrite", "fsync", "sync_directory", "rename"))
        files.fail_next(operation, errno.EIO, self.random.randrange(0, 10))

    def _disk_full(self, until: float) -> Healer:
        machine = self.nodes.machines[self._name()]
        files = machine.files
        files.bytes_max = sum(files.size(path) for path in files.disk.names) + self.random.randrange(0, 4000)

        def heal() -> None:
            machine.files.bytes_max = None

        return heal

    def _rot(self, until: float) -> None:
        name = self._ruin()
        if name is None:
            return
        self._kill_now(name)
        files = self.nodes.machines[name].files
        paths = [path for path in sorted(files.disk.names) if files.size(path)]
        if paths:
            whole = [path for path in paths if path.endswith("/snapshot")]
            path = self.random.choice(whole if whole and self.random.random() < 0.4 else paths)
            if self.random.random() < 0.3:
                files.lose(path)
            else:
                files.flip_bit(path, any_bit(files, path, self.random))

    def _new_disk(self, until: float) -> None:
        """Replaces a node's disk by an empty one. The operator does what docs/operate/runbook.md says."""
        name = self._ruin()
        if name is None:
            return
        self._kill_now(name)
        self.nodes.machines[name].raft_store_deleted()

    # --- clocks and neighbours --------------------------------------------------------------------------------

    def _wall_clock(self, until: float) -> Healer:
        """The wall clock of one node, of the leader, or of all nodes jumps."""
        world = self.world
        names = self.random.choice(([self._name()], [self._leader()], list(world.names)))
        clocks = [self.nodes.machines[name].clock for name in names]
        world.walls_jumped = True
        world.walls_wrong += 1
        jump = self.random.choice((3_600_000, -3_600_000, -3_600_000, 50_000))
        if oncekeeper.node.coordinator.waiting.delay_rules.RETRY_HAND_ON_MS < RETRY_HAND_ON_MS:
            jump = -abs(jump)  # in this run retries wait by the wall clock, so a wrong clock makes them late
        for clock in clocks:
            clock.wall_jump_ms += jump
        if self.random.random() < 0.5:

            def strobe() -> None:
                if world.scheduler.now < until:
                    for clock in clocks:
                        clock.wall_jump_ms = 0 if clock.wall_jump_ms else jump
                    world.scheduler.after(0.05 + 0.2 * self.random.random(), world.driver, strobe)

            strobe()

        def heal() -> None:
            world.walls_wrong -= 1
            for clock in clocks:
                clock.wall_jump_ms = 0

        return heal

    def _log_fails(self, until: float) -> Healer:
        self.world.log_fails = 0.05 + 0.5 * self.random.random()

        def heal() -> None:
            self.world.log_fails = 0.0

        return heal

    def _history_full(self, until: float) -> Healer:
        self.world.history_full = True

        def heal() -> None:
            self.world.history_full = False

        return heal
