"""Adds, replaces and removes nodes during a run, as `oncekeeper node add`, `replace` and `remove` do. Some new
nodes are observers. Also turns observers into voters, and voters into observers."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from oncekeeper.chaos.simulation.machines.nodes import SimulatedNodes
from oncekeeper.chaos.simulation.users.clients import Clients, SimulatedUser, Unreached
from oncekeeper.node.api import ApiError
from oncekeeper.node.cluster.roster import peers_of
from oncekeeper.node.local_api import LocalNodeApi
from oncekeeper.node.operations.change_members import add_member, change_vote, remove_member
from oncekeeper.raft.members import Member, Members

ANSWER_S = 16.0
PAUSE_S = 0.2
LATE_S = 3.0
NEVER = 0.15
OBSERVES = 0.4


class MemberChanger(SimulatedUser):
    quiet = False

    def __init__(self, clients: Clients, nodes: SimulatedNodes) -> None:
        self._clients = clients
        self._world = clients.world
        self._nodes = nodes
        self._spare = [name for name in self._world.machines if name not in self._world.first]
        self._leaving: set[str] = set()
        self._observers: set[str] = set()
        self._absent: list[str] = []
        """Nodes that were added, and whose machines never start."""

    async def work(self) -> None:
        world = self._world
        draw = self._world.random
        while world.scheduler.now < world.healed_s:
            await asyncio.sleep(0.1 + 0.5 * draw.random())
            staying = [name for name in world.names if name not in self._leaving]
            if not staying:
                continue  # every node is being replaced, and no successor has started yet
            chosen = draw.choice(staying)
            if self._spare and draw.random() < 0.6:
                await self._add(draw.choice(["", chosen]), observes=draw.random() < OBSERVES)
            elif chosen in self._observers or len(set(staying) - self._observers) > len(world.first):
                await draw.choice((self._remove, self._change_vote))(chosen)

    async def end(self) -> None:
        """Waits until all changes are complete. Nodes that were added and never started are removed."""
        while True:
            # A lost node (see ``_tell_lost_nodes``) finds no leader, and refuses. Then another one is asked.
            self._absent = [name for name in self._absent if not await self._remove(name)]
            told = await self._ask(self._list)
            if told is not None and all(not member.wish for member in told[1].all):
                break
            await asyncio.sleep(PAUSE_S)
        index, members = told
        for name in [name for name in self._world.names if members.get(name) is None]:
            self._world.names.remove(name)
            self._nodes.processes[name].die()
        self._tell_lost_nodes(index, members)
        self.quiet = True

    def _tell_lost_nodes(self, index: int, members: Members) -> None:
        """Helps nodes that were away until all nodes that they knew had left the cluster. Such a node finds the
        others only if somebody writes the newest list into its ``cluster.json``, as docs/operate/cluster.md
        advises."""
        world = self._world
        lists = {name: world.lists.get(name, (0, dict.fromkeys(world.first))) for name in members.names}
        # Nodes pass on what they have heard, so a node is not lost if it knows a member that is not lost.
        lost = {name for name, (at, _) in lists.items() if at < index}
        while found := {name for name in lost if (lists[name][1].keys() & members.names) - lost}:
            lost -= found
        for name in sorted(lost):
            world.lists[name] = (index, peers_of(members))
            world.judge.note(name, "TOLD", None, "who belongs to the cluster now")
            world.judge.reached.add("a lost node was told of the others")
            self._nodes.processes[name].die()

    async def _add(self, replaces: str, observes: bool) -> None:
        name = self._spare.pop(0)
        world = self._world
        there = world.address(name)
        wanted = Member(
            name,
            raft=(there.raft.host, there.raft.port),
            http=(there.http.host, there.http.port),
            wake=there.wake,
            votes=not observes,
            replaces=replaces,
        )

        async def add(face: LocalNodeApi) -> tuple[int, Members]:
            await add_member(face, wanted)
            return face.members

        if (told := await self._ask(add)) is None:
            return
        self._leaving.add(replaces)
        if replaces in self._observers or (observes and not replaces):
            self._observers.add(name)
        index, members = told
        world.judge.note(name, "ADDED", None, f"in place of {replaces}" if replaces else "")
        world.judge.reached.add("a node was replaced" if replaces else "a node was added")
        world.lists[name] = (index, peers_of(members))
        if world.random.random() < NEVER:
            self._absent.append(name)
        else:
            late_s = world.random.choice((0.0, 0.0, LATE_S)) * world.random.random()
            world.scheduler.after(late_s, world.driver, self._boot, name)

    def _boot(self, name: str) -> None:
        self._world.names.append(name)
        self._nodes.start(name)

    async def _remove(self, name: str) -> bool:
        """Returns False if the node that was asked has refused."""
        self._leaving.add(name)
        if await self._ask(lambda face: remove_member(face, name)) is None:
            return False
        self._world.judge.note(name, "LEAVES", None, "")
        self._world.judge.reached.add("a node was removed")
        return True

    async def _change_vote(self, name: str) -> None:
        gets_it = name in self._observers
        if await self._ask(lambda face: change_vote(face, name, votes=gets_it)) is not None:
            self._observers ^= {name}
            self._world.judge.note(name, "SHALL VOTE" if gets_it else "SHALL OBSERVE", None, "")
            self._world.judge.reached.add("a vote was given" if gets_it else "a vote was taken")

    @staticmethod
    async def _list(face: LocalNodeApi) -> tuple[int, Members]:
        await face.barrier(1000)
        return face.members

    async def _ask[T](self, act: Callable[[LocalNodeApi], Awaitable[T]]) -> T | None:
        """Asks until a node answers. Returns None if it refuses."""
        while True:
            try:
                answer: T = await self._clients.ask(act, ANSWER_S)
                return answer
            except Unreached:
                await asyncio.sleep(PAUSE_S)
            except ApiError as error:
                self._world.judge.note("driver", "REFUSED", None, str(error))
                return None
