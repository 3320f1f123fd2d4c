"""No ready task is passed without end.

A crowd of tasks keeps all workers busy for ever: each one is tried again, or submits its successor. Other tasks
wait among them. Every task must start within a bounded time, however few of them fit into a node's memory.
"""

from __future__ import annotations

import itertools
import random
from dataclasses import dataclass

import msgspec
import pytest

from oncekeeper.chaos.simulation.mutants.plant import edit, returns, swap
from oncekeeper.log.memory import MemoryLog
from oncekeeper.node.coordinator import backlog
from oncekeeper.node.coordinator.backlog import Backlog
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.base.left_tasks import LeftRows
from oncekeeper.node.coordinator.scheduling.urgency import Overtaking
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.worker.messages import Ended
from tests.support.coordinated import PARTITIONS, FakeNode, World, handler
from tests.support.searches import tries

TASK_MS = 500
WAY_AGAIN = ("retries", "retries when due", "retries from the store")
WAYS = (*WAY_AGAIN, "submits", "submits with a delay", "submits to the end", "submits with a priority")


@dataclass(frozen=True)
class Scene:
    way: str
    crowd: int
    ready_max: int
    concurrency: int
    other_handler: str


class Crowded(World):
    scene: Scene
    others: frozenset[int] = frozenset()

    def new_node(self, name, incarnation):
        return CrowdedNode(self, name, incarnation)

    def submit_one(self):
        way = self.scene.way
        delay_ms = {"retries when due": 10, "retries from the store": 2_500}.get(way, 0)
        delay_ms += 10 * (way in ("submits with a delay", "submits to the end"))
        (task,) = self.submit(
            "app.crowd",
            1,
            due_ms=delay_ms and self.wall_ms + delay_ms,
            then="enqueue" * (way == "submits to the end"),
            submitted_ms=self.wall_ms,
            priority=1 if way == "submits with a priority" else None,
        )
        return task


class CrowdedNode(FakeNode):
    def _run(self, work, task_id):
        if task_id in self.world.others:
            return Ended.DONE
        if self.world.scene.way in WAY_AGAIN:
            return Ended.RAISED
        self.world.submit_one()
        return Ended.DONE


def crowded(scene: Scene, nodes: int) -> Crowded:
    info = msgspec.structs.replace(handler("app.crowd", retries=1_000), length="long", retry_delay_ms_max=50)
    handlers = {
        "app.crowd": msgspec.structs.replace(info, concurrency=scene.concurrency),
        "app.other": msgspec.structs.replace(info, name="app.other"),
    }
    world = Crowded(0, handlers, ready_max=scene.ready_max, computes_us=lambda *_: 1_000 * TASK_MS)
    world.scene = scene
    world.log = MemoryLog(PARTITIONS, lambda: world.wall_ms)
    while world.ledger.version < NEWEST:
        world.raise_version()
    for number in range(nodes):
        world.start(f"n{number + 1}")
    return world


def run_one_task(world: Crowded) -> None:
    world.read()
    for node in world.nodes.values():
        node.answer_all()
        if node.works:
            node.work_one()
        node.answer_all()
        node.commit()
    world.pass_time(TASK_MS)


def play(scene: Scene, nodes: int = 1) -> None:
    world = crowded(scene, nodes)
    crowd = [world.submit_one() for _ in range(scene.crowd)]
    for _ in range(10):
        run_one_task(world)
    others = [world.submit(scene.other_handler, 1, submitted_ms=world.wall_ms) for _ in range(PARTITIONS)]
    world.others = frozenset(task for (task,) in others)
    # A task waits for the crowd a few times. Or it waits for its patience, and then gets every tenth turn.
    for _ in range(6 * scene.crowd + 100):
        if all(world.starts[task] for task in (*crowd, *world.others)):
            break
        run_one_task(world)
    assert [task for task in (*crowd, *world.others) if not world.starts[task]] == [], scene
    assert {world.starts[task] for task in world.others} == {1}
    if scene.way in WAY_AGAIN and scene.ready_max > 1_000:
        # They have passed no task: each has run at most once since the others were ready.
        started = [task for task, _ in world.started[10 + 2 * nodes :]]
        last = max(map(started.index, world.others & set(started)), default=0)
        assert last < scene.crowd + PARTITIONS + 4 * nodes, scene


def scenes(count: int) -> list[Scene]:
    """Each way comes with a small and a large memory. The rest is drawn."""
    draw = random.Random(count)
    ways = itertools.cycle(itertools.product(WAYS, (64, 65_536)))
    return [
        Scene(way, draw.randrange(30, 45), room, draw.choice((0, 1)), draw.choice(("app.crowd", "app.other")))
        for way, room in itertools.islice(ways, count)
    ]


@pytest.mark.thinned(3)
@pytest.mark.parametrize("scene", scenes(max(2 * len(WAYS), tries(56))), ids=repr)
def test_no_ready_task_is_passed_without_end(scene: Scene) -> None:
    play(scene)


@pytest.mark.nightly
def test_under_a_limit_urgent_tasks_of_one_node_do_not_starve_those_of_another() -> None:
    world = crowded(Scene("submits with a priority", 0, 65_536, 1, ""), nodes=2)
    for node in world.nodes.values():  # only a node with a free slot joins the queue for a limit
        node.feed(m.HandlersKnown(world.handlers, {"cpu": 4}))
    world.log.append = lambda batches: world.log.append_to(
        [(batch.priority or 0, batch) for batch in batches]
    )
    for _ in range(5):
        world.submit_one()
    run_one_task(world)
    world.others = frozenset(world.submit("app.crowd", 3, submitted_ms=world.wall_ms))
    for _ in range(15):
        run_one_task(world)
    assert [world.starts[task] for task in world.others] == [0] * 3
    for _ in range(150):
        run_one_task(world)
    assert [world.starts[task] for task in world.others] == [1] * 3


PLANTS = {
    "no task is lifted": returns(Overtaking, "passed", False),
    "a retry keeps its turn": swap(backlog, "AS_NEW", None),
    "retries keep their room": returns(Backlog, "_would_pass_left", False),
    "the first rows stay first": edit(LeftRows, "take", "self._round += 1", "pass"),
}


@pytest.mark.nightly
@pytest.mark.parametrize("name", PLANTS)
def test_the_test_finds_planted_bugs(name) -> None:
    with PLANTS[name](), pytest.raises(AssertionError):  # noqa: PT012 - any of the scenes may show it
        for scene in scenes(56):
            play(scene)


def test_an_urgent_task_keeps_its_place_if_its_claim_has_waited_in_vain_for_the_log():
    world = crowded(Scene("retries", 0, 65_536, 1, ""), nodes=1)
    node = world.nodes["n1"]
    node.answer_all()
    (urgent,) = world.submit("app.crowd", 1, priority=1)
    world.read()
    (other,) = world.submit("app.crowd", 1)
    world.read()
    world.others = frozenset((urgent, other))

    node.feed(m.Answers(node.asked.popleft().ticket, (m.LOG_UNCONFIRMED,)))
    for _ in range(3):
        run_one_task(world)

    assert [task for task, _ in world.started] == [urgent, other]
