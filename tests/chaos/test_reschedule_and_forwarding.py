"""A reschedule that comes while a node hands a due task to another node, which serves its queue."""

import asyncio

import pytest

from oncekeeper.chaos.simulation.machines.loop import current
from oncekeeper.chaos.simulation.patches import patched
from oncekeeper.chaos.simulation.simulated_cluster import SimulatedCluster
from oncekeeper.chaos.simulation.users.postponer import Postponer
from oncekeeper.chaos.simulation.world import PARTITIONS, RunOptions
from oncekeeper.dedup.ids import ids_of
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.effects.performer import Performer

SEED = 2  # its last node serves another queue only


class LatePostponer(Postponer):
    """Submits tasks that wait in the store, and reschedules the first one that a node forwards."""

    def __init__(self, clients):
        super().__init__(clients)
        self.forwarded = []
        self.answer = None

    async def work(self):
        await asyncio.sleep(2.0)
        ours = [bytes([number] * 16) for number in range(PARTITIONS)]
        now_ms = self._now_ms()
        for task_id in ours:  # one in each partition
            ids = ids_of([task_id])
            await self.clients.append(
                TaskBatch(
                    handler="count", ids=ids, bodies=(b"{}",), due_ms=now_ms + 2500, submitted_ms=now_ms
                )
            )
        while not (found := [each for each in self.forwarded if each in ours]):
            await asyncio.sleep(0.0005)
        self.answer = await self.reschedule(found[0], self._now_ms() + 3000)


@pytest.mark.parametrize("is_appended", [True, False])
def test_a_task_that_is_forwarded_cannot_be_rescheduled_any_more(is_appended, monkeypatch):
    real = Performer._forward

    async def forward(self, ticket, tasks):
        """Takes its time before or after the append. The task's row stays in the store meanwhile."""
        if is_appended:
            await self._log.run(lambda log: log.append_to(tasks))
        person.forwarded += [task_id for _, batch in tasks for task_id in batch.ids]
        await asyncio.sleep(0.2)
        await real(self, ticket, () if is_appended else tasks)

    monkeypatch.setattr(Performer, "_forward", forward)
    options = RunOptions(faults=False)
    try:
        with patched(SEED, options):
            cluster = SimulatedCluster(SEED, options)
            cluster.clients.people = [person := LatePostponer(cluster.clients)]
            report = cluster.run()
    finally:
        current.end()
    assert (report.violations, person.answer) == ([], "refused")
