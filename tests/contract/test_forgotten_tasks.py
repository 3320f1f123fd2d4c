"""The ledger forgets dead and cancelled tasks after some weeks. Nothing may run because of that."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from oncekeeper.dedup.ids import Ids, id_text, ids_of, keyed_id
from oncekeeper.log.delay_port import RUN, Deferral, when_executed
from oncekeeper.log.port import ParkedTask
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.times import wall_ms
from oncekeeper.message.wire import encode_task
from oncekeeper.node.coordinator.base import messages as m
from oncekeeper.node.coordinator.waiting.dependents import look_before
from oncekeeper.raft.ledger.commands import Advance, AllocateIds, Cancel, PutQueue, Result, Revive
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.ledger.settings import LedgerSettings
from tests.support.coordinated import FakeNode as Worker
from tests.support.coordinated import World, handler, settle_all
from tests.support.http_node import Caller, FakeNode

RETENTION_MS = 60_000
ONE = ids_of([1])


def forgetful() -> Ledger:
    return Ledger(1, LedgerSettings(closed_retention_ms=RETENTION_MS, keyed_retention_ms=RETENTION_MS))


@pytest.fixture
def node(tmp_path: Path) -> Iterator[FakeNode]:
    made = FakeNode(tmp_path, ledger=forgetful())
    made.apply(AllocateIds(5))
    yield made
    made.records.close()


def append(node: FakeNode) -> TaskBatch:
    batch = TaskBatch(queue="default", handler="shop.charge", ids=ONE, bodies=(b"{}",))
    node.log.append([batch])
    return batch


def pass_positions(node: FakeNode) -> None:
    node.log.commit(node.log.ends())


def forget(node: FakeNode) -> None:
    for _ in range(3 * RETENTION_MS // 1000):
        node.apply(Advance("n1", 1000))
    assert node.ledger.describe(1).state == "new"


def die(node: FakeNode) -> None:
    """Task 1 fails for good, and its position is passed."""
    batch = append(node)
    node.log.park([ParkedTask("dead", 1, encode_task(batch), "card refused", 5)])
    node.settle(node.join(), ONE, Result.DEAD)
    pass_positions(node)


def in_log(node: FakeNode) -> int:
    return len(node.log.find(1))


def test_a_dead_letter_that_the_ledger_has_forgotten_stays_where_it_is(node: FakeNode) -> None:
    die(node)
    forget(node)
    node.sweep()
    assert in_log(node) == 1
    assert [task.id for task in node.log.find_parked(ONE)] == [1]


async def test_a_forgotten_dead_letter_is_shown_as_dead_and_runs_again_when_a_person_says_so(
    node: FakeNode,
    call: Caller,
) -> None:
    die(node)
    forget(node)
    (row,) = (await call.get("/v1/tasks?state=dead")).body["tasks"]
    assert (row["id"], row["state"], row["error"]) == ("1", "dead", "card refused")
    told = (await call.get("/v1/tasks/1/why")).body
    assert told["state"] == "dead"
    assert "(card refused), long forgotten by the ledger" in told["story"][-1]
    assert (await call.get("/v1/tasks/1/result")).body["state"] == "dead"

    answer = await call.post("/v1/tasks/1/retry", {"by": "bob"})
    assert (answer.status, answer.body["outcome"]) == (200, "revived")
    assert [event["kind"] for event in (await call.get("/v1/tasks/1")).body["events"]] == ["revived"]
    node.sweep()
    assert in_log(node) == 2
    assert node.log.find_parked(ONE) == []


async def test_a_cancelled_task_stays_cancelled_whatever_is_forgotten(node: FakeNode, call: Caller) -> None:
    append(node)
    node.apply(Cancel(ONE, "ann"))
    pass_positions(node)
    forget(node)
    assert (await call.post("/v1/tasks/1/retry", {"by": "bob"})).status == 409
    node.sweep()
    assert in_log(node) == 1
    assert node.log.find_parked(ONE) == []


def append_keyed(node: FakeNode, submitted_ms: int, **options: int | str) -> Ids:
    ids = Ids(keys=(keyed_id("default", "order-7"),))
    node.log.append(
        [
            TaskBatch(
                handler="shop.charge",
                ids=ids,
                bodies=(b"{}",),
                keys=("order-7",),
                submitted_ms=submitted_ms,
                **options,
            )
        ]
    )
    return ids


async def test_a_cancel_and_a_retry_do_not_repeat_a_task_whose_run_is_forgotten(
    node: FakeNode, call: Caller
) -> None:
    ids = append_keyed(node, wall_ms() - 3 * RETENTION_MS)
    node.settle(node.join(), ids, Result.DONE)
    pass_positions(node)
    forget(node)
    path = f"/v1/tasks/{id_text(ids.keys[0])}"
    assert (await call.post(f"{path}/cancel")).status == 200
    answer = await call.post(f"{path}/retry")
    node.sweep()
    assert node.log.committed() == node.log.ends()
    assert answer.status == 409
    assert "may have run before it was cancelled" in answer.body["error"]


@pytest.mark.parametrize("is_delayed", [False, True])
async def test_a_cancelled_task_with_a_key_is_retried_if_the_ledger_would_remember_its_run(
    node: FakeNode, call: Caller, is_delayed: bool
) -> None:
    forget(node)
    if is_delayed:
        ids = append_keyed(node, wall_ms() - 3 * RETENTION_MS, due_ms=wall_ms(), then=RUN)
    else:
        ids = append_keyed(node, wall_ms())
    path = f"/v1/tasks/{id_text(ids.keys[0])}"
    assert (await call.post(f"{path}/cancel")).status == 200
    pass_positions(node)
    assert (await call.post(f"{path}/retry")).status == 200
    node.sweep()
    assert len(node.log.find(ids.keys[0])) == 2


async def test_a_new_task_under_the_key_of_a_forgotten_dead_letter_waits(
    node: FakeNode, call: Caller
) -> None:
    die(node)
    forget(node)
    append(node)
    assert (await call.get("/v1/tasks/1")).body["state"] == "waiting"
    assert (await call.post("/v1/tasks/1/retry")).status == 409


@pytest.mark.parametrize(
    ("if_fails", "advice"), [("wait", "retry 1"), ("run", "cancel 1"), ("cancel", "cancel 1")]
)
@pytest.mark.parametrize("is_stored", [True, False])
async def test_a_task_behind_a_forgotten_dead_letter_is_listed_as_blocked_with_what_helps(
    node: FakeNode, call: Caller, if_fails: str, advice: str, is_stored: bool
) -> None:
    die(node)
    forget(node)
    batch = TaskBatch(
        queue="default", handler="shop.send", ids=ids_of([2]), bodies=(b"{}",), after=ONE, if_fails=if_fails
    )
    (place,) = node.log.append([batch])
    if is_stored:
        row = Deferral(place.partition, place.base, when_executed(1, False), RUN, batch)
        node.log.delays.defer([row])
        pass_positions(node)

    rows = (await call.get("/v1/tasks?state=blocked")).body["tasks"]
    assert [(row["id"], row["error"]) for row in rows] == [
        ("2", "task 1, which comes before it, is a dead letter, and long forgotten by the ledger")
    ]
    assert f"`oncekeeper task {advice}`" in (await call.get("/v1/tasks/2/why")).body["story"][-1]

    assert (await call.post("/v1/tasks/1/" + advice.split()[0], {"by": "bob"})).status == 200
    assert (await call.get("/v1/tasks?state=blocked")).body["tasks"] == []
    assert look_before(node.ledger, batch) == ((1, None) if if_fails == "wait" else (None, 1))


# --- what a node has read -----------------------------------------------------------------------------------


def worker() -> tuple[World, Worker]:
    world = World(1, {"app.checked": handler("app.checked")}, ledger=forgetful())
    return world, world.start("n1")


def test_a_task_that_is_cancelled_in_a_paused_queue_never_runs_however_long_the_pause() -> None:
    world, node = worker()
    world.propose((PutQueue("default", True, "ann"),))
    ids = world.submit("app.checked", 4)
    node.feed(m.MoreToRead(None))
    world.propose((Cancel(ids.part(1, 2), "ann"),))
    for _ in range(3 * RETENTION_MS // 1000):
        world.pass_time(1000)
    world.propose((PutQueue("default", False, "ann"),))
    settle_all(world)
    assert [world.starts[task_id] for task_id in ids] == [1, 0, 0, 1]


def test_a_task_with_an_id_that_was_never_given_out_leaves_the_id_to_its_owner() -> None:
    world, node = worker()
    stray = TaskBatch(queue="default", handler="app.checked", ids=ids_of([3]), bodies=(b'{"stray":1}',))
    world.log.append([stray])
    node.feed(m.MoreToRead(None))
    settle_all(world)
    ((_, letter),) = world.log.parked("dead", 0, 10)
    own_id = letter.id
    assert "id 3 was never given out" in letter.reason
    assert id_text(own_id).encode() in letter.message

    ids = world.submit("app.checked", 5)
    node.feed(m.MoreToRead(None))
    settle_all(world)
    assert [world.starts[task_id] for task_id in ids] == [1] * 5
    assert world.ledger.describe(own_id).state == "dead"
    assert world.log.find_parked(Ids((), (own_id,))) == [letter]


@pytest.mark.parametrize("result", [Result.RELEASED, Result.RETRY])
def test_a_revived_task_that_a_former_owner_gave_back_is_appended_again(
    node: FakeNode, result: Result
) -> None:
    """The former owner claimed it by its old place in the log, which no position waits for any more."""
    die(node)
    node.apply(Revive(ONE, "bob"))
    node.settle(node.join("n3"), ONE, result)
    node.sweep()
    assert in_log(node) == 2
    assert node.log.find_parked(ONE) == []
