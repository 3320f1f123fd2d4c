"""Finds the stuck tasks that ``oncekeeper attention`` would show in a simulated cluster. Uses the nodes' own
code."""

from __future__ import annotations

from oncekeeper.chaos.simulation.users.clients import Clients, Unreached
from oncekeeper.node.local_api import LocalNodeApi
from oncekeeper.node.node import Node
from oncekeeper.node.telemetry.stall import Stall
from oncekeeper.node.views.attention.stalls import StallWatch

BLOCKED = frozenset({"unknown", "cancelled", "dead"})
"""The causes that say that a task waits for another one, which will not be executed."""


class Attention:
    def __init__(self, clients: Clients, stall_ms: int) -> None:
        self._clients = clients
        self._stall_ms = stall_ms
        self._watches: dict[Node, StallWatch] = {}

    async def look(self) -> list[Stall]:
        """Lets each node search for stuck tasks once more. Returns the findings of the nodes that answer."""
        found: list[Stall] = []
        for name in list(self._clients.world.names):
            try:
                found += await self._look_at(name)
            except Unreached:
                continue
        return found

    async def _look_at(self, name: str) -> tuple[Stall, ...]:
        world = self._clients.world
        node = world.processes[name].node
        clock = world.clocks[name]
        if node is None:
            return ()

        async def look(face: LocalNodeApi) -> tuple[Stall, ...]:
            if node not in self._watches:
                self._watches[node] = StallWatch(
                    face,
                    node.coordinator,
                    node.counts,
                    node.runners.at_work,
                    self._stall_ms,
                    None,
                    face.lacks_worker,
                )
            await self._watches[node].scan(clock.lease_ms(), clock.wall_ms())
            return self._watches[node].stalls

        stalls: tuple[Stall, ...] = await self._clients.ask(look, name=name)
        return stalls
