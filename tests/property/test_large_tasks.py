"""A backlog of large tasks takes bounded memory wherever it waits, and holds up no small tasks."""

from __future__ import annotations

import msgspec
import pytest

from oncekeeper.log import delay_port
from oncekeeper.log.memory import MemoryLog
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.worker.messages import Ended, Part, Report
from tests.support.coordinated import PARTITIONS, FakeNode, World, handler, settle_all

BODY = b'{"pdf":"%b"}' % (b"x" * 10_000)
ROOM = 40 * len(BODY)
TASKS = 120


class Measured(FakeNode):
    most = 0

    def feed(self, event: m.Event) -> None:
        super().feed(event)
        batches = {id(piece.batch): piece.batch for piece in self.coordinator.in_hand()}
        self.most = max(self.most, sum(len(body) for batch in batches.values() for body in batch.bodies))


class Cluster(World):
    def new_node(self, name: str, incarnation: int) -> FakeNode:
        return Measured(self, name, incarnation)


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> World:
    monkeypatch.setattr(delay_port, "PAGE_BYTES", 3 * len(BODY))
    large = msgspec.structs.replace(handler("app.large", retries=9), kind="io")
    handlers = {"app.large": large, "app.small": handler("app.small")}
    made = Cluster(1, handlers, bodies_bytes_max=ROOM, slots={"cpu": 2, "io": 1000})
    made.log = MemoryLog(PARTITIONS, lambda: made.wall_ms)
    while made.ledger.version < NEWEST:
        made.raise_version()
    return made


def run_small_ones(world: World, node: FakeNode, large_ones: Ended | None) -> None:
    """``large_ones``: how each attempt of a large task ends; None: it does not."""
    hanging = []
    for _ in range(5):
        node.feed(m.MoreToRead(None))
        while node.asked or node.works:
            node.answer_all()
            if node.works and node.works[0][0].handler == "app.small":
                node.work_one()
            elif node.works and large_ones is None:
                hanging.append(node.works.popleft())
            elif node.works and large_ones is not None:
                work, _ = node.works.popleft()
                report = Report(work.number, (Part(0, len(work.bodies), large_ones),), 1, 1, 1, 1)
                node.feed(m.Reported((report,)))
        world.pass_time(100)
    node.works.extend(hanging)


@pytest.mark.thinned(3)
@pytest.mark.parametrize("large_ones", [None, Ended.RAISED], ids=["they hang", "they fail"])
@pytest.mark.parametrize("place", ["log", "store"])
def test_small_tasks_pass_a_backlog_of_large_ones_that_stays_on_the_disk(
    world: World, place: str, large_ones: Ended | None
) -> None:
    node = world.start("n1")
    assert isinstance(node, Measured)
    due_ms = world.wall_ms + 2_500 if place == "store" else 0
    large = []
    for _ in range(TASKS):
        large += world.submit("app.large", 1, due_ms=due_ms, submitted_ms=world.wall_ms, body=BODY)
        if due_ms:
            world.read()
    world.pass_time(2_600)
    small = list(world.submit("app.small", 10))
    run_small_ones(world, node, large_ones)
    assert all(world.starts[task_id] for task_id in small)
    settle_all(world)
    assert ROOM // 4 < node.most <= ROOM
    assert dict(world.effects) == dict.fromkeys([*large, *small], 1)


def test_large_tasks_that_are_due_go_to_their_queue_page_by_page(world: World) -> None:
    world.start("n1")
    when = {"due_ms": world.wall_ms + 2_500, "submitted_ms": world.wall_ms, "then": "enqueue"}
    ids = [task_id for _ in range(20) for task_id in world.submit("app.large", 1, body=BODY, **when)]
    world.read()
    settle_all(world)
    assert dict(world.effects) == dict.fromkeys(ids, 1)
