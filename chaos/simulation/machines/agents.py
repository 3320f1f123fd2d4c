"""The remote workers of a run. Each runs the real Agent and pools, on a machine of its own with a drifting clock.

A worker that ends is replaced by one on a new machine, as an autoscaler does it. All connect through a load
balancer, which picks any node.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from oncekeeper.chaos.simulation.machines import network
from oncekeeper.chaos.simulation.machines.links import SimulatedLink
from oncekeeper.chaos.simulation.machines.loop import ProcessLoop, SimulatedClock
from oncekeeper.chaos.simulation.machines.machine import Machine
from oncekeeper.chaos.simulation.run_record import error_text
from oncekeeper.chaos.simulation.world import EPOCH_MS, World
from oncekeeper.node.agent.agent import Agent, AgentSettings, NotWelcome
from oncekeeper.node.links import LinkBroken
from oncekeeper.node.pools.events import PoolSettings, WorkerStartError
from oncekeeper.node.pools.pools import WorkerPools
from oncekeeper.worker.remote_messages import SECRET_BYTES

POOLS = PoolSettings(cpu_workers=1, isolated_workers=2, io_workers=1, io_threads=4, is_remote=True)
FIRST_NUMBER = 100
"""Machines with lower numbers are nodes."""


class AgentProcess:
    def __init__(self, agents: SimulatedAgents, number: int) -> None:
        world = self._world = agents.world
        draw = world.random
        self.name = f"w{number}"
        rate = 1.0 + draw.choice((0.0, 1e-4, -1e-4, 5e-3, -5e-3)) * draw.random()
        clock = SimulatedClock(world.scheduler, rate, EPOCH_MS, booted_s=draw.choice((3.0, 1000.0, 5e6)))
        self.machine = Machine(world, self.name, FIRST_NUMBER + number, clock)
        self.loop = ProcessLoop(
            world.scheduler, clock, 10 * self.machine.number, self.name, world.judge.callback_raised
        )
        self.loop.machine = self.machine
        self.loop.on_killed = self._strike
        self.up = network.Path()
        self.down = network.Path()
        self.agent: Agent[WorkerPools] | None = None
        self._agents = agents
        world.judge.expected_workers.lease_left_ms[self.name] = self._lease_left_ms
        self.loop.start_after(0.001, self._run)

    async def _run(self) -> None:
        world = self._world
        settings = AgentSettings(
            host=self.name,
            release="1",
            secret=world.random.randbytes(SECRET_BYTES),
            drain_s=world.random.choice((0.3, 10.0)),
        )

        def make_pools(on_reports: Any, on_event: Any) -> WorkerPools:
            return WorkerPools("app:app", "", POOLS, Path("/work"), 1, on_reports, on_event)

        self.agent = Agent(settings, [self._connect], make_pools, self.machine.clock.lease_ms)
        try:
            await self.agent.run()
        except Exception as error:  # noqa: BLE001  # the process ends with a traceback
            # No worker starts whose first process is killed, and a node does not either.
            is_expected = isinstance(error, WorkerStartError) and "SIGKILL" in str(error)
            is_expected |= isinstance(error, NotWelcome) and bool(world.upgrades)
            if not (is_expected or self.loop.dead):  # the tasks of a dead loop are closed after the run
                world.judge.violated(13, f"{self.name} stops: {error_text(error)}")
        self.die()

    async def _connect(self) -> SimulatedLink:
        cluster = self._agents.cluster
        process = cluster.processes.get(self._world.random.choice(cluster.names)) if cluster.names else None
        if process is None or process.node is None:
            raise LinkBroken("the load balancer finds no node")
        gateway = process.node.runners.gateway
        return await self._world.links.connect(
            self.loop,
            process.loop,
            (self.up, self.down),
            lambda link: gateway.serve_worker(link, frozenset(), lambda: True),
        )

    def _lease_left_ms(self, lease: int) -> int:
        if self.loop.dead or self.agent is None or self.agent.lease != lease:
            return 0
        return max(0, self.agent._deadline_ms - self.machine.clock.lease_ms())

    def drain(self) -> None:
        """Sends SIGTERM."""
        self._world.scheduler.after(0.002, self.loop, self.loop.enter, self._stop)

    def _stop(self) -> None:
        self.die() if self.agent is None else self.agent.stop()

    def _strike(self) -> None:
        self._world.struck_s = self._world.scheduler.now
        self.die()

    def die(self, power: bool = False) -> None:
        if self.loop.dead:
            return
        self.loop.dead = True
        self._world.judge.note(self.name, "POWER" if power else "EXIT")
        self._world.links.process_ended(self.loop, power)
        for worker in list(self.machine.workers.values()) if power else ():
            worker.parent = None
            worker.end(-9)
        self.machine.process_died()
        self._agents.ended(self)


class SimulatedAgents:
    def __init__(self, world: World, count: int) -> None:
        self.world = world
        self.cluster = world
        """The nodes behind the load balancer."""
        self.live: list[AgentProcess] = []
        self.are_held_back = 0
        """If above 0, no worker is started."""
        self._count = count
        self._all: list[AgentProcess] = []

    def start(self) -> None:
        """Starts the workers that are missing, some of them late."""
        for _ in range(self._count - len(self.live)):
            self._start_within(self.world.random.choice((0.3, 0.3, 0.3, 1.5)))

    def _start_within(self, span_s: float) -> None:
        self.world.scheduler.after(span_s * self.world.random.random(), self.world.driver, self._start_one)

    def _start_one(self) -> None:
        if len(self.live) < self._count and not self.are_held_back:
            process = AgentProcess(self, len(self._all) + 1)
            self._all.append(process)
            self.live.append(process)
            self.world.judge.note(process.name, "BOOT")

    def ended(self, process: AgentProcess) -> None:
        self.live.remove(process)
        self._start_within(0.8)

    def those(self, are: Callable[[Agent[WorkerPools]], bool]) -> list[AgentProcess]:
        return [each for each in self.live if each.agent is not None and are(each.agent)]

    def leftovers(self) -> list[str]:
        """Returns what workers and nodes still keep of tasks. When all tasks have ended, it must go."""
        found = [f"{each.name} keeps tasks" for each in self.those(lambda agent: not agent._held.is_empty)]
        for name in self.world.names if self._count else ():
            if (node := self.world.processes[name].node) is None:
                continue
            if node.runners.remote.sent:
                found.append(f"{name} waits for reports")
            if node.coordinator._state.fleet.load().parts:
                found.append(f"{name} counts slots of workers as taken")
            if any(map(node.ledger.claimed_by, node.ledger.leases)):
                found.append(f"the ledger of {name} has open claims of workers")
        return found

    def close(self) -> None:
        for process in self._all:
            process.loop.close_all()
