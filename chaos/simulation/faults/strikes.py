"""The steps that all faults share: choose a node, kill it, cut it off, cut its power, or ruin its disk."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from oncekeeper.chaos.simulation.machines.agents import SimulatedAgents
from oncekeeper.chaos.simulation.machines.disk import Loss
from oncekeeper.chaos.simulation.machines.network import Path
from oncekeeper.chaos.simulation.machines.nodes import SimulatedNodes
from oncekeeper.chaos.simulation.machines.process import Process
from oncekeeper.chaos.simulation.world import World

Healer = Callable[[], None]
FaultKinds = dict[str, tuple[int, Callable[[float], Healer | None]]]
"""By name: a fault's weight in the random choice, and the function that strikes until a given time."""


def heal_each(healers: Iterable[Healer]) -> None:
    for heal in healers:
        heal()


def both_ways(side: Sequence[str], others: Sequence[str]) -> list[tuple[str, str]]:
    return [pair for a in side for b in others for pair in ((a, b), (b, a))]


def slow_down(paths: list[Path], latency_s: float, jitter_s: float) -> Healer:
    for path in paths:
        path.latency_s = latency_s
        path.jitter_s = jitter_s
    return lambda: heal_each(path.reset_latency for path in paths)


class Strikes:
    def __init__(self, world: World, nodes: SimulatedNodes, agents: SimulatedAgents) -> None:
        self.world = world
        self.nodes = nodes
        self.agents = agents
        self.random = world.random
        self.names: list[str] = []
        """The faults of this run."""
        self._ruined: str | None = None
        """The one node whose disk may be lost in this run."""

    def _name(self) -> str:
        return self.random.choice(self.world.names)

    def _leader(self) -> str:
        """Returns the leader; if two nodes think that they lead, the one that was elected later."""
        leaders = [
            (process.node.replica.status().term, name)
            for name, process in self.nodes.processes.items()
            if process.alive and process.node is not None and process.node.replica.is_leader
        ]
        return max(leaders)[1] if leaders else self._name()

    def _process(self, name: str) -> Process | None:
        process = self.nodes.processes.get(name)
        return process if process is not None and process.alive else None

    def _kill_now(self, name: str) -> None:
        if (process := self._process(name)) is not None:
            process.die()

    def _keep_down(self, *names: str) -> Healer:
        """Kills the nodes. Only the healer starts them again."""
        self.nodes.stay_down.update(names)
        for name in names:
            self._kill_now(name)

        def heal() -> None:
            self.nodes.stay_down.difference_update(names)
            for name in names:
                self.nodes.start(name)

        return heal

    def _stop(self, until: float) -> None:
        process = self._process(self._name())
        if process is not None and process.node is not None:
            process.loop.enter(process.node.stop)

    def _kill_soon(self, name: str) -> None:
        """Kills the node after a random number of callbacks, so that it can die at any await."""
        process = self._process(name)
        if process is not None:
            process.loop.kill_after = self.random.randrange(1, 400)

    def _hold(self, name: str, until: float) -> None:
        process = self._process(name)
        if process is not None:
            process.loop.hold(self.world.scheduler.now, until)

    def _cut(self, pairs: list[tuple[str, str]], reset: bool = True) -> Healer:
        network = self.world.network
        if self.world.scheduler.now >= self.world.healed_s:
            return lambda: None
        for source, target in pairs:
            network.cut(source, target)
        if reset and self.random.random() < 0.3:
            for source, target in pairs:  # sometimes the connection also breaks
                network.reset(source, target)

        def heal() -> None:
            for source, target in pairs:
                network.heal(source, target)

        return heal

    def _around(self, name: str) -> list[tuple[str, str]]:
        return both_ways([name], [other for other in self.world.names if other != name])

    def _loss(self) -> Loss:
        return self.random.choice((Loss.RANDOM, Loss.RANDOM, Loss.ALL))

    def _power_all(self, until: float) -> None:
        loss = self._loss()
        for name in self.world.names:
            self.nodes.power_off(name, loss)

    def _ruin(self, name: str = "") -> str | None:
        """Chooses the node whose disk is ruined. None if one is ruined already: a majority must keep its disks."""
        if self._ruined is not None:
            return None
        self._ruined = name or self._name()
        return self._ruined
