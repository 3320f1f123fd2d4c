"""Faults in which nothing breaks, and things only take long: slow disks, and processes without enough processor."""

from __future__ import annotations

from oncekeeper.chaos.simulation.faults.strikes import (
    FaultKinds,
    Strikes,
)
from oncekeeper.chaos.simulation.machines.loop import Speed

DISK_STALLS = "disk stalls"
SLOW_FOR_S = {"slow disk": 2.0, DISK_STALLS: 2.0, "starved": 2.0}
"""How long these faults last at least."""


class Slowness(Strikes):
    def slowness(self) -> FaultKinds:
        return {
            "slow disk": (4, self._slow_disk),
            DISK_STALLS: (4, self._disk_stalls),
            "starved": (4, self._starved),
        }

    def _speeds(self) -> list[Speed]:
        """Chooses any one machine, the leader's, or all."""
        names = self.random.choice(([self._name()], [self._leader()], self.world.names))
        return [self.nodes.machines[name].speed for name in names]

    def _slow_disk(self, until: float) -> None:
        usual_s = self.random.choice((0.01, 0.05, 0.2, 0.5))
        for speed in self._speeds():
            speed.sync_s = lambda: usual_s * self.random.uniform(0.8, 1.2)
            speed.slow_until = until

    def _disk_stalls(self, until: float) -> None:
        """Most syncs are quick, so a long one finds the node unprepared, in the middle of a step."""
        draw = self.random
        share = self.random.choice((0.03, 0.2))
        for speed in self._speeds():
            speed.sync_s = lambda: draw.uniform(0.3, 3.0) if draw.random() < share else 0.0
            speed.slow_until = until

    def _starved(self, until: float) -> None:
        share = self.random.choice((0.02, 0.05, 0.1, 0.3))
        for speed in self._speeds():
            speed.core_share = share
            speed.starved_until = until
