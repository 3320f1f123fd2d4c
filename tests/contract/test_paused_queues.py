"""A paused queue costs the other queues nothing, however long the pause is and however many tasks wait."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from oncekeeper.dedup.ids import Ids, ids_of, keyed_id
from oncekeeper.log.delay_port import RUN, Deferral, when_resumed
from oncekeeper.log.embedded.log import open_log
from oncekeeper.log.locating import stored_positions
from oncekeeper.log.memory import MemoryLog
from oncekeeper.log.partitioning import partition_of_key
from oncekeeper.message.envelope import TaskBatch, time_text
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.waiting.resumed import ResumedTasks
from oncekeeper.raft.ledger.commands import AllocateIds, Cancel, PutQueue
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.ledger.settings import LedgerSettings
from tests.support.coordinated import PARTITIONS, FakeNode, World, handler
from tests.support.http_node import Caller
from tests.support.http_node import FakeNode as HttpNode

RETENTION_MS = 60_000
HANDLERS = {
    name: handler(name, on_doubt)
    for name, on_doubt in (("app.checked", "check"), ("app.held", "hold"), ("app.rerun", "rerun"))
}


def cluster(version: int = 2, ready_max: int = 65_536, file: Path | None = None) -> World:
    def clock_ms() -> int:
        return world.wall_ms

    world = World(
        1,
        HANDLERS,
        log=open_log(file, create=True, partitions=PARTITIONS, clock_ms=clock_ms)
        if file is not None
        else MemoryLog(PARTITIONS, clock_ms),
        ledger=Ledger(1, LedgerSettings(keyed_retention_ms=RETENTION_MS, closed_retention_ms=RETENTION_MS)),
        ready_max=ready_max,
    )
    world.random.random = lambda: 0.5  # type: ignore[method-assign]  # no worker crashes
    world.start("n1")
    while world.ledger.version < version:
        world.raise_version()
    return world


def pause(world: World, paused: bool = True, queue: str = "mail") -> None:
    world.propose((PutQueue(queue, paused, "ann"),))
    work(world)


def work(world: World) -> None:
    """Goes on until nothing has changed for a second."""
    quiet = 0
    seen = None
    while quiet < 10:
        world.work_for_a_moment()
        now = (world.starts.total(), world.log.committed(), world.log.delays.counts(), world.ledger.counts())
        quiet = quiet + 1 if now == seen else 0
        seen = now


def outlast_the_ledger(world: World) -> None:
    for _ in range(3 * RETENTION_MS // 1000):
        world.pass_time(1000)


def replace(world: World) -> FakeNode:
    """The only node dies without a word, and is started again: it reads from the committed positions."""
    world.nodes["n1"].kill()
    return world.start("n1")


def submit_keys(world: World, name: str, queue: str, *keys: str) -> Ids:
    ids = Ids((), tuple(keyed_id(queue, key) for key in keys))
    world.log.append([TaskBatch(queue=queue, handler=name, ids=ids, bodies=(b"{}",) * len(keys))])
    return ids


def starts(world: World, ids: Ids) -> list[int]:
    return [world.starts[task_id] for task_id in ids]


@pytest.fixture(params=["memory", "embedded"])
def file(request: pytest.FixtureRequest, tmp_path: Path) -> Path | None:
    """Of the log; None: it is in memory."""
    return tmp_path / "tasks.db" if request.param == "embedded" else None


@pytest.mark.thinned(2)
def test_tasks_of_a_paused_queue_leave_the_way_of_all_others_and_run_once_when_it_is_resumed(
    file: Path | None,
) -> None:
    world = cluster(ready_max=50, file=file)
    before = world.submit("app.checked", 300, queue="mail")
    pause(world)
    after = world.submit("app.checked", 300, queue="mail")
    others = world.submit("app.checked", 300)
    work(world)
    assert starts(world, others) == [1] * 300
    assert world.log.committed() == world.log.ends()
    assert set(starts(world, before)) <= {0, 1}
    assert starts(world, after) == [0] * 300

    pause(world, False)
    work(world)
    assert starts(world, before) + starts(world, after) == [1] * 600
    assert world.unsettled() == 0


def test_only_the_queue_that_is_resumed_gets_its_tasks_back_also_from_another_node(file: Path | None) -> None:
    world = cluster(file=file)
    pause(world, queue="mail")
    pause(world, queue="print")
    mail, prints = (world.submit("app.checked", 20, queue=queue) for queue in ("mail", "print"))
    work(world)
    replace(world)
    pause(world, False, queue="print")
    assert (starts(world, mail), starts(world, prints)) == ([0] * 20, [1] * 20)
    pause(world, False, queue="mail")
    assert (starts(world, mail), starts(world, prints)) == ([1] * 20, [1] * 20)


def test_a_running_node_looks_at_once_for_resumed_tasks_in_a_partition_that_it_takes_over() -> None:
    resumed = ResumedTasks()
    resumed.assign({0: 1})
    (load,) = resumed.loads()
    resumed.loaded(load, ())
    resumed.assign({0: 1, 1: 1})
    assert [load.partition for load in resumed.loads()] == [1]


def test_a_queue_that_is_paused_again_keeps_what_has_not_run_and_a_cancelled_task_never_runs() -> None:
    world = cluster()
    pause(world)
    ids = world.submit("app.checked", 10, queue="mail")
    work(world)
    world.propose((PutQueue("mail", False, "ann"),))
    world.nodes["n1"].feed(m.Tick())
    world.propose((PutQueue("mail", True, "ann"),))
    world.propose((Cancel(ids.part(3, 2), "ann"),))
    for task_id in ids.part(3, 2):
        world.log.delays.drop(stored_positions(world.log, task_id))  # as the operation does
    work(world)
    outlast_the_ledger(world)
    ran = starts(world, ids)
    pause(world, False)
    work(world)
    assert ran[3:5] == [0, 0]
    assert starts(world, ids) == [1, 1, 1, 0, 0, 1, 1, 1, 1, 1]


def test_delayed_tasks_that_fall_due_in_a_paused_queue_wait_in_the_store() -> None:
    world = cluster(ready_max=5)
    pause(world)
    due_ms = world.wall_ms + 4_000
    ids = world.submit("app.checked", 20, queue="mail", due_ms=due_ms, submitted_ms=world.wall_ms)
    for _ in range(5):
        work(world)
    others = world.submit("app.checked", 20)
    work(world)
    assert (starts(world, ids), starts(world, others)) == ([0] * 20, [1] * 20)
    pause(world, False)
    assert starts(world, ids) == [1] * 20


@pytest.mark.parametrize("version", [1, 2])
def test_no_keyed_task_runs_again_after_a_pause_that_outlasted_the_ledgers_memory(version: int) -> None:
    """A ledger of version 1 may have nodes that would not find what is in the store: there the position stands."""
    world = cluster(version)
    pause(world)
    waits = submit_keys(world, "app.held", "mail", *map(str, range(8)))
    work(world)
    invoices = submit_keys(world, "app.held", "default", *map(str, range(40)))
    work(world)
    assert starts(world, invoices) == [1] * 40
    outlast_the_ledger(world)
    assert world.ledger.describe(invoices.keys[0]).state == "new"
    replace(world)
    work(world)
    assert starts(world, invoices) == [1] * 40
    pause(world, False)
    if version == 2:
        assert starts(world, waits) == [1] * 8


def stand_still(world: World) -> None:
    """The position stays below the tasks that are submitted next, as in a ledger of version 1."""
    pause(world)
    submit_keys(world, "app.held", "mail", *map(str, range(40)))
    work(world)


@pytest.mark.parametrize(
    ("name", "starts_in_all", "state"),
    [("app.held", 1, "suspect"), ("app.checked", 1, "executed"), ("app.rerun", 2, "executed")],
)
def test_a_task_that_is_older_than_the_ledgers_memory_is_in_doubt_and_its_handler_says_who_decides(
    name: str, starts_in_all: int, state: str
) -> None:
    world = cluster(version=1)
    stand_still(world)
    ids = submit_keys(world, name, "default", "a")
    work(world)
    outlast_the_ledger(world)
    replace(world)
    work(world)
    assert starts(world, ids) == [starts_in_all]
    assert world.ledger.describe(ids.keys[0]).state == state


def test_an_upgrade_in_the_middle_of_a_long_pause_does_not_forget_the_doubt() -> None:
    world = cluster(version=1)
    pause(world, queue="print")
    submit_keys(world, "app.held", "print", *map(str, range(40)))
    ran = submit_keys(world, "app.held", "mail", "a")
    work(world)
    assert starts(world, ran) == [1]
    pause(world)
    outlast_the_ledger(world)
    replace(world)
    world.raise_version()
    work(world)
    assert world.log.committed() == world.log.ends()
    pause(world, False)
    assert starts(world, ran) == [1]
    assert world.ledger.describe(ran.keys[0]).state == "suspect"


@pytest.mark.nightly
def test_a_partition_that_holds_one_queue_alone_stands_still_while_the_queue_is_paused() -> None:
    """As on Kafka. Nothing is copied into the store, and what was read before the pause takes no room."""
    world = cluster(ready_max=50)
    node = world.nodes["n1"]
    node.queues = {number: "mail" if number == 0 else "default" for number in range(PARTITIONS)}
    node.assign()
    names = [str(number) for number in range(1_000)]
    mail = [name for name in names if partition_of_key(keyed_id("mail", name), PARTITIONS) == 0]
    rest = [name for name in names if partition_of_key(keyed_id("default", name), PARTITIONS) != 0]
    first = submit_keys(world, "app.checked", "mail", *mail[:100])
    node.feed(m.MoreToRead(None))
    pause(world)
    second = submit_keys(world, "app.checked", "mail", *mail[100:])
    others = submit_keys(world, "app.checked", "default", *rest)
    work(world)
    assert starts(world, others) == [1] * len(rest)
    assert starts(world, second) == [0] * len(mail[100:])
    assert world.log.delays.counts() == {}
    pause(world, False)
    assert starts(world, first) + starts(world, second) == [1] * len(mail)


async def test_people_see_the_tasks_of_a_paused_queue_as_waiting_and_may_cancel_them(
    node: HttpNode, call: Caller
) -> None:
    node.apply(AllocateIds(3), PutQueue("mail", True, "ann"))
    batch = TaskBatch(queue="mail", handler="shop.charge", ids=ids_of([1, 2, 3]), bodies=(b"{}",) * 3)
    (place,) = node.log.append([batch])
    node.log.delays.defer([Deferral(place.partition, place.base, when_resumed("mail"), RUN, batch)])
    node.log.commit(node.log.ends())
    tasks = (await call.get("/v1/status")).body["tasks"]
    assert (tasks["waiting"], tasks["delayed"]) == (3, 0)
    assert (await call.get("/v1/tasks?state=delayed")).body["tasks"] == []
    found = []
    after = ""
    while after is not None:
        page = (await call.get(f"/v1/tasks?state=waiting&limit=2&after={after}")).body
        found += [(row["id"], row["state"], row["due"]) for row in page["tasks"]]
        after = page["next"]
    assert found == [("1", "waiting", None), ("2", "waiting", None), ("3", "waiting", None)]
    told = (await call.get("/v1/tasks/2/why")).body
    assert told["state"] == "waiting"
    assert "Queue mail is paused" in told["story"][-1]
    moved = await call.post("/v1/tasks/2/reschedule", {"due": "2100-01-01T00:00:00Z"})
    assert moved.status == 400
    moved = await call.post("/v1/tasks/2/reschedule", {"due": time_text(time.time_ns() // 10**6 + 60_000)})
    assert (moved.status, moved.body["outcome"]) == (409, "not delayed")
    assert (await call.post("/v1/tasks/2/cancel", {"by": "ann"})).status == 200
    assert node.log.delays.counts() == {place.partition: 2}
