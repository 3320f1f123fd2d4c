"""An admin who gives people access to the cluster, and takes it away."""

from __future__ import annotations

import asyncio
from random import Random

from oncekeeper.chaos.simulation.users.clients import Clients, SimulatedUser, Unreached
from oncekeeper.node.local_api import LocalNodeApi
from oncekeeper.raft.ledger import commands as c
from oncekeeper.raft.ledger.answers import Done


class KeyGiver(SimulatedUser):
    def __init__(self, clients: Clients, seed: int) -> None:
        self.clients = clients
        # Its own random numbers, so that it does not change those of the rest of the run.
        self.random = Random(f"admin {seed}")
        self._keys: dict[str, bytes] = {}
        """The digest of each person's key; empty if access was taken away. A person is left out if the outcome of
        the last change is unknown."""

    async def work(self) -> None:
        world = self.clients.world
        draw = self.random
        people = 0
        while world.scheduler.now < world.healed_s - 0.5:
            await asyncio.sleep(0.4 * draw.random())
            holders = [name for name, digest in self._keys.items() if digest]
            if holders and draw.random() < 0.5:
                await self._put(draw.choice(holders), b"")
            else:
                people += 1
                await self._put(f"person {people}", draw.randbytes(32))
            await self._look()

    async def end(self) -> None:
        while self._keys and not await self._look():
            await asyncio.sleep(0.2)

    async def _put(self, name: str, digest: bytes) -> None:
        """Gives a key with this digest, or takes access away if it is empty."""
        self._keys.pop(name, None)
        put = c.PutAccess(name, "view" if digest else "", digest, 0, "admin")
        try:
            answers = await self.clients.ask(lambda face: face.propose((put,), 1500))
        except Unreached:
            return
        judge = self.clients.world.judge
        if answers != (Done(),):
            judge.violated(3, f"{put} is answered {answers}")
        judge.reached.add("access given" if digest else "access taken")
        self._keys[name] = digest

    async def _look(self) -> bool:
        """Checks that a node knows all changes that were answered. Returns False if no node has answered."""

        async def read(face: LocalNodeApi) -> dict[str, bytes]:
            await face.barrier(1500)
            access = face.ledger.access
            return {name: access[name].digest if name in access else b"" for name in self._keys}

        try:
            seen = await self.clients.ask(read)
        except Unreached:
            return False
        if seen != self._keys:
            wrong = sorted(name for name, digest in self._keys.items() if seen[name] != digest)
            self.clients.world.judge.violated(3, f"a node knows an old state of the access of {wrong}")
        return True
