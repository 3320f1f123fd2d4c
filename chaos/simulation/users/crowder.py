"""A client that checks that no worker is idle while a task waits, once the faults are over.

It puts one row with a long task for each slot of the cluster into one partition. All must start at once.
"""

from __future__ import annotations

import asyncio
from random import Random

from oncekeeper.chaos.simulation.machines.agents import SimulatedAgents
from oncekeeper.chaos.simulation.users.clients import Clients, SimulatedUser, random_ids
from oncekeeper.chaos.simulation.workload import POLICY, TOIL
from oncekeeper.chaos.simulation.world import PARTITIONS
from oncekeeper.dedup.ids import TaskId
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.raft.stored.rows import LEAD_MS
from oncekeeper.worker.messages import Work

IDLE = 22
"""The number of this invariant."""
IDLE_S_MAX = 0.5
LONG_SLOTS = 3
"""Of a machine's four threads, one is kept for short tasks."""
CALM_S = 1.0
LOOK_S = 0.1


class Crowder(SimulatedUser):
    def __init__(self, clients: Clients, agents: SimulatedAgents, seed: int) -> None:
        self.clients = clients
        self.agents = agents
        self.random = Random(f"crowder {seed}")

    async def work(self) -> None:
        world = self.clients.world
        await asyncio.sleep(world.healed_s - world.scheduler.now)

    async def end(self) -> None:
        world = self.clients.world
        calm_s = 0.0
        workers = self._workers()
        while calm_s < CALM_S:
            await asyncio.sleep(LOOK_S)
            before = workers
            workers = self._workers()
            calm_s = calm_s + LOOK_S if self._is_calm() and workers == before else 0.0
        machines = (0 if world.coordinate_only else len(set(world.names) - set(world.served))) + len(workers)
        ids = random_ids(self.random, LONG_SLOTS * max(1, machines))
        struck_s = world.struck_s
        started: set[TaskId] = set()

        def note(_: str, work: Work) -> None:
            started.update(work.ids)

        ends = [world.watch(kind, note) for kind in ("start", "remote start")]
        self._store(TaskBatch(handler=TOIL, ids=ids, bodies=(b"{}",) * len(ids)))
        await asyncio.sleep(IDLE_S_MAX)
        for end in ends:
            end()
        if (
            (waiting := [each for each in ids if each not in started])
            and machines
            and world.struck_s == struck_s
        ):
            text = f"{len(waiting)} of {len(ids)} tasks have waited for {IDLE_S_MAX} s beside free slots"
            world.judge.violated(IDLE, text, *waiting[:8])

    def _workers(self) -> set[int]:
        """Returns the leases of the remote workers that live. That of a killed one stays in the ledger until it
        expires. Nodes of old releases admit no worker."""
        world = self.clients.world
        node = world.processes[world.names[0]].node
        held = {each.agent.lease for each in self.agents.live if each.agent is not None}
        return set() if node is None else held & node.ledger.leases.keys()

    def _is_calm(self) -> bool:
        """Whether all nodes work, and no other client does. Schedules may go on: their tasks use other slots."""
        world = self.clients.world
        processes = [world.processes[name] for name in world.names]
        if not all(each.alive and each.node is not None and each.node.takes_work for each in processes):
            return False
        return (
            self.clients.busy == 1
            and not world.open_tasks()
            and world.scheduler.now > world.struck_s + CALM_S
            and not self._awaits_leader()
        )

    def _awaits_leader(self) -> bool:
        """Whether a killed container may still own partitions. Its successor has another name, so only a leader
        ends its session. If it was the leader itself, the next one comes after LEAD_MS plus its ``patience_ms``,
        which is twice the time of a write. Once the faults are healed, that is far less than the CALM_S that the
        check waits afterwards. So this excuse ends after LEAD_MS, and a session that stays is found."""
        world = self.clients.world
        node = world.processes[world.names[0]].node
        if node is None or not world.options.diskless or len(node.ledger.sessions) <= len(world.names):
            return False
        return world.scheduler.now < max(world.healed_s, world.struck_s) + LEAD_MS / 1000

    def _store(self, row: TaskBatch) -> None:
        world = self.clients.world
        partition = self.random.randrange(PARTITIONS)
        for task_id in row.ids:
            world.judge.note("client", "SUBMIT", task_id, TOIL)
        world.judge.history.submit(row.ids, POLICY[TOIL], acknowledged=True, t_ns=world.judge.t_ns)
        world.seen_appended(lambda: world.log.append_to([(partition, row)]))
        # The invariant holds outside of faults. A node that passes the row on to another one wakes that, too.
        world.loses_wake_ups = False
        world.wake(frozenset({partition}))
        world.judge.reached.add("a row for all slots")
