"""The nodes of a run. Each has a machine, and a process on it, which is restarted after it has died."""

from __future__ import annotations

from oncekeeper.chaos.simulation.machines.container import SimulatedContainer
from oncekeeper.chaos.simulation.machines.disk import Loss
from oncekeeper.chaos.simulation.machines.machine import Machine
from oncekeeper.chaos.simulation.machines.process import Process
from oncekeeper.chaos.simulation.world import World


class SimulatedNodes:
    def __init__(self, world: World) -> None:
        self._world = world
        self.machines = {name: Machine(world, name, number) for number, name in enumerate(world.machines, 1)}
        self.processes: dict[str, Process] = {}
        """The latest process of each node that was started."""
        world.processes = self.processes
        self.stay_down: set[str] = set()
        """Nodes that must not be restarted for now."""
        self._ended: list[Process] = []
        self._incarnations = 0

    def start(self, name: str) -> None:
        old = self.processes.get(name)
        if (old is not None and old.alive) or name not in self._world.names:
            return
        self._incarnations += 1
        kind = SimulatedContainer if self._world.options.diskless else Process
        process = self.processes[name] = kind(self.machines[name], self._incarnations, self._process_ended)
        self._world.judge.note(name, "BOOT", None, f"incarnation {self._incarnations}")
        process.start()

    def power_off(self, name: str, loss: Loss = Loss.RANDOM) -> None:
        process = self.processes.get(name)
        self._world.judge.note(name, "POWER", None, f"lost; of what was unsynced: {loss.value}")
        if process is not None and process.alive:
            process.die(power=True)
        self.machines[name].power_lost(loss)

    def close(self) -> None:
        for process in [*self._ended, *self.processes.values()]:
            process.loop.close_all()

    def _process_ended(self, process: Process, power: bool) -> None:
        self._ended.append(process)
        if not power:
            process.machine.process_died()
        if process.name not in self.stay_down and process.name in self._world.names:
            delay = 0.05 + 0.4 * self._world.random.random()
            self._world.scheduler.after(delay, self._world.driver, self._start_again, process.name)

    def _start_again(self, name: str) -> None:
        if name not in self.stay_down:
            self.start(name)
