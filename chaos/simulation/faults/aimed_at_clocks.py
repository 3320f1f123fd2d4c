"""Faults that strike when a schedule fires, or when a delayed task is rescheduled."""

from __future__ import annotations

from oncekeeper.chaos.simulation.faults.strikes import (
    FaultKinds,
    Healer,
    Strikes,
    heal_each,
)
from oncekeeper.chaos.simulation.machines.process import Process
from oncekeeper.chaos.simulation.world import LONG_PAUSE

FIRING = "firing is cut short"
ALL_DOWN = "all are down"
MOVING = "reschedule is cut short"


class AimedAtClocks(Strikes):
    def aimed_at_times(self) -> FaultKinds:
        return {
            FIRING: (2, self._firing_cut_short),
            ALL_DOWN: (1, self._all_down),
            MOVING: (2, self._moving_cut_short),
            # Never chosen at random: it needs a run in which the ledger forgets tasks. Ask for it with --fault.
            LONG_PAUSE: (0, self._owners_change),
        }

    def _cut_short(self, process: Process, until: float) -> Healer:
        """Kills or suspends the process, or cuts off its node."""
        world = self.world
        draw = self.random
        choice = draw.random()
        if choice < 0.5:
            process.die()
        elif choice < 0.75:
            process.loop.hold(world.scheduler.now, min(until, world.scheduler.now + 2.5 * draw.random()))
        else:
            return self._cut(self._around(process.name))
        return lambda: None

    def _firing_cut_short(self, until: float) -> Healer:
        """Strikes the leader within milliseconds of a step of a firing, again and again."""
        world = self.world
        draw = self.random
        heals: list[Healer] = []
        left = draw.randrange(1, 4)

        def stepped(process: Process) -> None:
            nonlocal left
            left -= 1
            if left == 0:
                left = draw.randrange(2, 8)
                late_s = 0.006 * draw.random() ** 2 if draw.random() < 0.5 else 0.0
                world.scheduler.after(late_s, world.driver, strike, process)

        def strike(process: Process) -> None:
            if world.scheduler.now < until:
                heals.append(self._cut_short(process, until))

        world.pausing += 1
        steps = ("schedule: Fire", "schedule: append", "schedule: Launched")
        heals.extend(world.watch(step, stepped) for step in draw.sample(steps, 2))

        def heal() -> None:
            world.pausing -= 1
            heal_each(heals)

        return heal

    def _owners_change(self, until: float) -> None:
        """Nodes leave and come back, one after the other, so that partitions change their owners. None of them
        dies: a dead node would hold back its positions for longer than the ledger remembers ended tasks."""
        world = self.world

        def leave() -> None:
            self._stop(until)
            if world.scheduler.now < until - 1.5:
                world.scheduler.after(0.7 + self.random.random(), world.driver, leave)

        leave()

    def _all_down(self, until: float) -> Healer:
        """Stops all nodes, for so long that some firings are missed."""
        return self._keep_down(*self.world.names)

    def _moving_cut_short(self, until: float) -> Healer:
        """Strikes a random node right after a delayed task was moved. That node may own the task's partition."""
        world = self.world
        draw = self.random
        heals: list[Healer] = []

        def moved() -> None:
            if draw.random() < 0.5:
                world.scheduler.after(0.004 * draw.random() ** 2, world.driver, strike)

        def strike() -> None:
            process = self._process(self._name())
            if process is not None and world.scheduler.now < until:
                heals.append(self._cut_short(process, until))

        heals.append(world.watch("moved", moved))
        world.moving += 1

        def heal() -> None:
            world.moving -= 1
            heal_each(heals)

        return heal
