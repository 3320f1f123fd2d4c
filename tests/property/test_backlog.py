"""Tasks that wait long, for a limit or a worker, hold up no others, and take little memory."""

from __future__ import annotations

from collections.abc import Callable
from typing import ClassVar

import msgspec
import pytest

from oncekeeper.declarations.limits import QueueLimit
from oncekeeper.dedup.ids import Ids, keyed_id
from oncekeeper.log.memory import MemoryLog
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.coordinator.backlog import OLD_MS
from oncekeeper.node.coordinator.base import left_tasks
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.waiting.delays import RELOAD_MS
from oncekeeper.raft.ledger.commands import Cancel, PutLimit, PutQueue
from oncekeeper.raft.ledger.limits import Limit
from oncekeeper.raft.ledger.versions import NEWEST
from tests.support.coordinated import PARTITIONS, FakeNode, World, handler, run_schedule, settle_all
from tests.support.searches import tries

READY_MAX = 64
DAY_MS = 86_400_000
DAILY = [f"app.daily{number}" for number in range(12)]


class Reliable(FakeNode):
    def _run(self, work, task_id):
        self.world.random.seed(0)  # with its first number, the worker does not crash
        return super()._run(work, task_id)


class Cluster(World):
    queues: ClassVar[dict[int, str]] = {}

    def new_node(self, name: str, incarnation: int) -> FakeNode:
        node = (FakeNode if self.seed else Reliable)(self, name, incarnation)
        node.queues = self.queues
        return node


@pytest.fixture(params=["mixed queues", "partitions for each queue"])
def each_kind_of_log(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param != "mixed queues":
        monkeypatch.setattr(Cluster, "queues", dict.fromkeys(range(PARTITIONS), "default"))


def cluster(nodes: int = 1, seed: int = 0, queue: QueueLimit | None = None, **limits: int) -> World:
    """``limits``: those of app.limited. With seed 0 no worker crashes."""
    replace = msgspec.structs.replace
    infos = [handler("app.free"), replace(handler("app.limited"), **limits)]
    infos.append(replace(handler("app.threads"), kind="io"))
    infos += [replace(handler(name), starts=1, window_ms=DAY_MS) for name in DAILY]
    handlers = {info.name: replace(info, queues=(queue,) if queue else ()) for info in infos}
    world = Cluster(seed, handlers, ready_max=READY_MAX, slots={"cpu": 2, "io": 2})
    world.log = MemoryLog(PARTITIONS, lambda: world.wall_ms)
    while world.ledger.version < NEWEST:
        world.raise_version()
    for number in range(nodes):
        world.start(f"n{number + 1}")
    return world


def work(world: World, moments: int = 5) -> None:
    for _ in range(moments):
        world.work_for_a_moment()


def in_memory(world: World) -> int:
    return max(sum(piece.count for piece in node.coordinator.in_hand()) for node in world.nodes.values())


def shown_waiting(world: World) -> tuple[int, int]:
    views = [view for node in world.nodes.values() for view in node.coordinator.partition_views()]
    return sum(view.waiting for view in views), sum(view.running for view in views)


def lift(world: World) -> None:
    for name in DAILY:
        world.propose((PutLimit(f"handler:{name}", Limit(by="ana")),))


def plain(world: World, name: str) -> None:
    world.submit(name, 20)


def delayed(world: World, name: str) -> None:
    world.submit(name, 20, due_ms=world.wall_ms + 50)


def delayed_in_memory(world: World, name: str) -> None:
    world.submit(name, 20, due_ms=world.wall_ms + 50, submitted_ms=world.wall_ms)


def dependent(world: World, name: str) -> None:
    world.submit(name, 20, after=world.submit("app.free", 1))


def paused(world: World, name: str) -> None:
    world.propose((PutQueue("default", True, "ana"),))
    plain(world, name)
    work(world, 1)
    world.propose((PutQueue("default", False, "ana"),))


def keyed(world: World, name: str) -> None:
    keys = tuple(f"{sum(world.log.ends().values())}/{number}" for number in range(20))
    ids = Ids(keys=tuple(keyed_id("default", key) for key in keys))
    world.log.append([TaskBatch(handler=name, ids=ids, keys=keys, bodies=(b"{}",) * 20)])


WAYS = [plain, delayed, delayed_in_memory, dependent, paused]


@pytest.mark.thinned(3)
@pytest.mark.parametrize(("way", "handlers"), [*((way, 1) for way in (*WAYS, keyed)), (plain, len(DAILY))])
def test_tasks_that_wait_for_a_rate_stop_no_other_handler_of_their_queue(
    way: Callable[[World, str], None], handlers: int
) -> None:
    world = cluster()
    for number in range(12):
        way(world, DAILY[number % handlers])
    work(world, 20)
    free = [*world.submit("app.free", 3), *world.submit("app.free", 3, due_ms=world.wall_ms + 50)]
    work(world, 8)
    assert [world.effects[task] for task in free] == [1] * 6
    assert in_memory(world) <= max(READY_MAX, 4 * PARTITIONS * handlers)
    assert shown_waiting(world) == (12 * 20 - handlers, 0)
    lift(world)
    settle_all(world)
    assert set(world.effects.values()) == {1}
    assert len(world.effects) == world.ledger.counts().executed >= 12 * 20 + 6


@pytest.mark.usefixtures("each_kind_of_log")
@pytest.mark.parametrize("way", [plain, keyed])
def test_a_backlog_that_waits_for_workers_stops_no_other_handler_and_is_not_copied(way) -> None:
    world = cluster()
    node = world.nodes["n1"]
    for _ in range(10):
        way(world, "app.free")
    (other,) = world.submit("app.threads", 1)
    world.read()
    node.answer_all()
    assert [other] in [list(each.ids) for each, _ in node.works]
    assert (world.log.delays.counts(), in_memory(world) <= 2 * READY_MAX) == ({}, True)
    settle_all(world)
    assert sorted(world.effects.values()) == [1] * (10 * 20 + 1)


def test_a_task_that_waits_does_not_stop_its_partition_however_many_run_behind_it() -> None:
    world = cluster()
    partitions = world.nodes["n1"].coordinator._state.partitions
    partitions._settings = msgspec.structs.replace(partitions._settings, window_max=20)
    for _ in range(2 * PARTITIONS):
        world.submit(DAILY[0], 1)
    for _ in range(40):
        world.submit("app.free", 5)
        work(world, 2)
    work(world)
    assert len(world.effects) == 201


def test_tasks_between_those_of_other_handlers_are_noted_in_bounded_memory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(left_tasks, "RANGES_MAX", 3)
    world = cluster()
    for number in range(300):
        world.submit((DAILY[0], "app.free", DAILY[1])[number % 3], 1)
    work(world, 60)
    assert len(world.effects) == 102
    for partition in world.nodes["n1"].coordinator._state.partitions._owned.values():
        assert sum(len(each.ranges) for each in partition.left.streams.values()) <= 4
        assert len(partition.offsets._starts) <= 8
    lift(world)
    settle_all(world)
    assert sorted(world.effects.values()) == [1] * 300


def test_a_stored_batch_of_which_a_part_has_run_is_not_loaded_a_second_time() -> None:
    world = cluster()
    delayed(world, DAILY[0])
    work(world)
    for _ in range(3):
        world.now_ms += RELOAD_MS + 1
        work(world)
    assert shown_waiting(world) == (19, 0)


def test_after_a_day_the_position_passes_waiting_tasks_so_that_cancelled_ones_are_not_read_again() -> None:
    world = cluster()
    for _ in range(8):
        plain(world, DAILY[0])
    cancelled = world.submit(DAILY[0], 1)
    world.propose((Cancel(cancelled, "ana"),))
    work(world)
    assert world.log.committed() != world.log.ends()
    world.now_ms += OLD_MS + 1_000
    work(world)
    assert world.log.committed() == world.log.ends()
    assert (sum(world.log.delays.counts().values()), shown_waiting(world)) == (159, (159, 0))
    world.nodes["n1"].kill()
    world.start("n1")
    lift(world)
    settle_all(world)
    assert sorted(world.effects.values()) == [1] * 160


@pytest.mark.usefixtures("each_kind_of_log")
@pytest.mark.parametrize("seed", range(1, 1 + tries(3)))
def test_tasks_that_were_left_run_once_whatever_dies_meanwhile(seed: int) -> None:
    world = cluster(2, seed, concurrency=2)
    for way in WAYS:
        way(world, "app.limited")
        keyed(world, "app.free")
    world.read()
    run_schedule(world, 300, kills=0.02)
    world.now_ms += OLD_MS + 1_000
    run_schedule(world, 300, kills=0.02)
    settle_all(world)
    assert max(world.effects.values()) == 1
    assert len(world.effects) + world.ledger.counts().dead == 201


@pytest.mark.usefixtures("each_kind_of_log")
@pytest.mark.parametrize("name", ["app.free", "app.limited"])
@pytest.mark.nightly
def test_tasks_with_a_priority_overtake_a_backlog_that_is_larger_than_the_memory(name: str) -> None:
    world = cluster(concurrency=2)
    late = [task for _ in range(5) for task in world.submit(name, 4, priority=-1)]
    plain = [task for _ in range(10 * READY_MAX // 8) for task in world.submit(name, 8)]
    urgent = [task for _ in range(8) for task in world.submit(name, 1, priority=1)]
    node = world.nodes["n1"]
    world.read()
    while len(world.started) < len(late) + len(plain) + len(urgent):
        node.answer_all()
        assert sum(piece.count for piece in node.coordinator.lanes.pieces()) <= 2 * READY_MAX
        if node.works:
            node.work_one()
        else:
            world.pass_time(1)
    places = {task: at for at, (task, _) in enumerate(world.started)}
    assert max(places[task] for task in urgent) < 3 * len(urgent)
    if name == "app.limited":  # short tasks run faster than they are read, and workers never idle for that
        assert sorted(places[task] for task in late)[4] > len(plain) - READY_MAX
    assert set(world.effects.values()) == {1}


@pytest.mark.parametrize("seed", range(1, 1 + tries(3)))
def test_a_backlog_of_many_priorities_runs_once_whatever_dies_meanwhile(seed: int) -> None:
    world = cluster(2, seed, concurrency=2)
    for number in range(120):
        world.submit(("app.free", "app.limited")[number % 2], 1 + number % 3, priority=number % 7 - 3)
    world.read()
    run_schedule(world, 400, kills=0.02)
    settle_all(world)
    assert max(world.effects.values()) == 1
    assert len(world.effects) + world.ledger.counts().dead == 240


def order_of_starts(world: World, names: list[str]) -> list[int]:
    """Submits a task for each name, a millisecond apart, and lets one node after the other take a step."""
    tasks = Ids(tuple(run for name in names for run in submitted_later(world, name).runs))
    for node in world.nodes.values():
        node.answer_all()  # the limits are declared
    world.read()
    while len(world.effects) < len(names) and world.now_ms < 60_000:
        for node in world.nodes.values():
            node.feed(m.Tick())
            node.answer_all()
        for node in world.nodes.values():
            if node.works:
                node.work_one()
        world.now_ms += 20
    return [list(tasks).index(task) for task, _ in world.started]


def submitted_later(world: World, name: str) -> Ids:
    world.now_ms += 1
    return world.submit(name, 1)


@pytest.mark.usefixtures("each_kind_of_log")
@pytest.mark.parametrize(
    "names",
    [["app.limited"] * 60, ["app.limited", "app.free", "app.threads"] * 20],
    ids=["one handler", "three handlers in two pools"],
)
def test_one_at_a_time_on_three_nodes_the_oldest_task_is_next(names: list[str]) -> None:
    world = cluster(3, queue=QueueLimit("default", concurrency=1), concurrency=1)
    assert order_of_starts(world, names) == list(range(60))
