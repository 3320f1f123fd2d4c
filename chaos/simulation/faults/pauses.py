"""Pauses that strike while long tasks run. They end before, between or after the graces of these tasks."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from oncekeeper.chaos.simulation.faults.aimed_at_workers import AimedAtWorkers
from oncekeeper.chaos.simulation.faults.strikes import FaultKinds, Healer, heal_each
from oncekeeper.chaos.simulation.machines.database import OUTAGE
from oncekeeper.chaos.simulation.world import PARTITIONS
from oncekeeper.worker.messages import Work

ABSENT = "a holder is absent"
ALL_SLEEP = "all machines sleep"
OUTAGE_S = 7.0  # beyond the short grace; so long that the ledger's clock catches up


class Pauses(AimedAtWorkers):
    def pauses(self) -> FaultKinds:
        return {
            ABSENT: (8, partial(self._beside_long_tasks, self._be_absent)),
            ALL_SLEEP: (3, partial(self._beside_long_tasks, self._sleep_everywhere)),
        }

    def pause_needs_s(self, name: str) -> float:
        world = self.world
        lease_ms = world.worker_lease_ms if world.workers else world.session_ms
        if name == OUTAGE:
            return (lease_ms + world.grace_ms) / 1000 + OUTAGE_S
        return (lease_ms + world.grace_ms) / 1000 + 2.5 if name in (ABSENT, ALL_SLEEP) else 0.0

    def _beside_long_tasks(self, strike: Callable[[str, float], Healer | None], until: float) -> Healer:
        world = self.world
        scheduler = self.world.scheduler
        world.long_work += 1
        for partition in self.random.sample(range(PARTITIONS), 2):
            for handler in self.random.choice((("wire",), ("wire", "crunch"), ("wire", "count"))):
                self._submit_to(handler, (partition,))

        def begun(host: str, work: Work) -> None:
            if work.handler == "wire":
                heal_each(watches)
                scheduler.after(0.3 * self.random.random(), world.driver, soon, host)

        def soon(host: str) -> None:
            end = until - 0.5 * (until - scheduler.now) * self.random.random()
            if end > scheduler.now and (healer := strike(host, end)) is not None:
                scheduler.at(end, world.driver, healer)

        watches = [world.watch(kind, begun) for kind in ("start", "remote start")]

        def heal() -> None:
            heal_each(watches)
            world.long_work -= 1

        return heal

    def long_outage(self, until: float) -> Healer:
        return self._beside_long_tasks(lambda _, __: self.world.database.restart(until), until)

    def _be_absent(self, host: str, until: float) -> Healer | None:
        agents = [each for each in self.agents.live if each.name == host]
        if self.random.random() < 0.5:
            return self._cut(self._around(host)) if host in self.world.names else self._cut_off(agents)
        self._hold(host, until)
        for agent in agents:
            agent.loop.hold(self.world.scheduler.now, until)
        return None

    def _sleep_everywhere(self, _: str, until: float) -> None:
        """Also the handlers stand still. Their clocks go on."""
        now = self.world.scheduler.now
        for name in self.world.machines:
            self._hold(name, until)
        for agent in self.agents.live:
            agent.loop.hold(now, until)
        for machine in (*self.nodes.machines.values(), *(agent.machine for agent in self.agents.live)):
            for worker in machine.workers.values():
                worker.hold(now, until)
