"""Since when tasks could run, as the coordinator tells the metrics."""

from __future__ import annotations

from oncekeeper.dedup.ids import TaskId
from oncekeeper.log.memory import MemoryLog
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.leader.task_requeuer import append_again
from oncekeeper.raft.ledger.commands import Fact, Revive
from oncekeeper.worker.messages import Ended, Work
from tests.support.coordinated import PARTITIONS, FakeNode, World, handler

LONG_AGO_MS = 1


class FailingNode(FakeNode):
    """All its tasks fail. It notes since when the tasks could run that it hands to workers."""

    def __init__(self, world: World) -> None:
        super().__init__(world, "n1", 1)
        self.told: list[m.Ready | None] = []

    def perform(self, effect: m.Effect) -> None:
        if isinstance(effect, m.Dispatch):
            self.told.append(effect.ready)
        super().perform(effect)

    def _run(self, work: Work, task_id: TaskId) -> Ended:
        self.marks[work.fence, task_id] = Fact.FAILED
        return Ended.RAISED

    def run_all(self) -> None:
        self.feed(m.MoreToRead(None))
        for _ in range(20):
            self.world.pass_time(100)
            while self.asked or self.works:
                if self.asked:
                    self.answer_one()
                else:
                    self.work_one()


def world_and_node(retries: int) -> tuple[World, FailingNode]:
    log = MemoryLog(PARTITIONS, clock_ms=lambda: world.wall_ms)
    world = World(1, {"app.work": handler("app.work", retries=retries)}, log)
    node = FailingNode(world)
    world.nodes["n1"] = node
    node.join()
    return world, node


def test_only_the_first_attempt_tells_how_long_a_task_waited() -> None:
    world, node = world_and_node(retries=1)
    stored_ms = world.wall_ms
    world.submit("app.work", 1, submitted_ms=LONG_AGO_MS)
    node.run_all()
    assert node.told == [m.Ready("default", stored_ms), None]


def test_a_dead_task_that_somebody_retries_has_waited_since_then_only() -> None:
    world, node = world_and_node(retries=0)
    ids = world.submit("app.work", 1, submitted_ms=LONG_AGO_MS)
    node.run_all()
    node.told.clear()
    world.propose((Revive(ids),))
    revived_ms = world.wall_ms
    append_again(world.log, world.log.find_parked(ids), lambda partitions: None)
    node.run_all()
    assert node.told == [m.Ready("default", revived_ms)]


def test_a_delayed_task_has_waited_since_its_time() -> None:
    world, node = world_and_node(retries=0)
    near_ms = world.wall_ms + 250
    far_ms = world.wall_ms + 1_850
    for due_ms in (near_ms, far_ms):
        world.submit("app.work", 1, due_ms=due_ms, submitted_ms=world.wall_ms)
    node.run_all()
    assert node.told == [m.Ready("default", near_ms), m.Ready("default", far_ms)]
