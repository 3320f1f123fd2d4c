"""Closing dead letters over HTTP, against a real ledger, log and history."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from oncekeeper.dedup.ids import ids_of
from oncekeeper.log.port import ParkedTask
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.coordinator.waiting.dependents import look_before
from oncekeeper.node.history.model import Attempt, Ending
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.commands import Advance, AllocateIds, Cancel, Close, RaiseVersion, Result, Revive
from oncekeeper.raft.ledger.versions import NEWEST
from tests.contract.test_forgotten_tasks import ONE, RETENTION_MS, append, die, forget, forgetful, in_log
from tests.support.http_node import NOW_MS, Caller, FakeNode

WHY = {"by": "ann", "reason": "the order was withdrawn"}


@pytest.fixture
def node(tmp_path: Path) -> Iterator[FakeNode]:
    made = FakeNode(tmp_path, ledger=forgetful())
    made.apply(AllocateIds(5), *(RaiseVersion(version, ()) for version in range(2, NEWEST + 1)))
    yield made
    made.records.close()


def record_failure(node: FakeNode) -> None:
    head = ONE, "default", "shop.charge", "n1", node.ledger.describe(1).fence, 1
    node.records.add_attempts([Attempt(*head, NOW_MS, NOW_MS, NOW_MS, Ending.DEAD, error="card refused")])


async def listed(call: Caller, state: str) -> list[str]:
    return [row["id"] for row in (await call.get(f"/v1/tasks?state={state}")).body["tasks"]]


@pytest.mark.parametrize("kind", ["recorded", "only parked", "forgotten", "undecodable"])
async def test_a_closed_dead_letter_is_gone_for_good_and_tells_who_closed_it(
    node: FakeNode, call: Caller, kind: str
) -> None:
    die(node)
    if kind == "recorded":
        record_failure(node)
    elif kind == "forgotten":
        forget(node)
    elif kind == "undecodable":
        node.log.park([ParkedTask("dead", 1, b"\xff no task", "card refused", 5)])
    assert await listed(call, "dead") == ["1"]

    for body in (WHY, {"by": "bob"}):
        answer = await call.post("/v1/tasks/1/close", body)
        assert (answer.status, answer.body) == (200, {"id": "1", "outcome": "closed", "state": "cancelled"})
    node.sweep()
    assert (await listed(call, "dead"), await listed(call, "cancelled")) == ([], ["1"])
    assert (node.ledger.counts().dead, node.ledger.counts().cancelled) == (0, 1)
    assert bool(node.log.find_parked(ONE)) == (kind != "recorded")
    told = (await call.get("/v1/tasks/1/why")).body
    assert told["closed"] == {**WHY, "at": told["events"][-1]["at"]}
    assert told["summary"][1].endswith(" by ann: the order was withdrawn.")
    assert told["summary"][2] == "The error: card refused."
    assert (await call.get("/v1/tasks/1/result")).body["error"].endswith("closed: card refused")
    retried = await call.post("/v1/tasks/1/retry")
    assert (retried.status, "closed for good" in retried.body["error"]) == (409, True)

    wait_a_week(node)
    forget(node)
    node.sweep()
    assert (await listed(call, "dead"), node.log.find_parked(ONE), in_log(node)) == ([], [], 1)
    assert (await call.get("/v1/tasks/1")).body["state"] == "cancelled"


def wait_a_week(node: FakeNode) -> None:
    for _ in range(RETENTION_MS // 5 // 1000):
        node.apply(Advance("n1", 1000))
    node.sweep()


async def test_the_leader_finishes_a_close_whose_outcome_was_unknown(node: FakeNode, call: Caller) -> None:
    die(node)
    record_failure(node)
    node.unknown = True
    assert (await call.post("/v1/tasks/1/close", WHY)).status == 504
    assert (await listed(call, "dead"), len(node.log.find_parked(ONE))) == ([], 1)
    wait_a_week(node)
    assert (node.log.find_parked(ONE), in_log(node)) == ([], 1)


@pytest.mark.parametrize("is_forgotten", [False, True])
@pytest.mark.parametrize(("slow", "quick"), [("close", "retry"), ("retry", "close")])
async def test_of_a_close_and_a_retry_at_once_only_the_first_in_the_ledger_counts(
    node: FakeNode, call: Caller, monkeypatch: pytest.MonkeyPatch, slow: str, quick: str, is_forgotten: bool
) -> None:
    die(node)
    record_failure(node)
    if is_forgotten:
        forget(node)

    async def overtaken(*proposal: Any) -> Any:
        monkeypatch.undo()
        assert (await call.post(f"/v1/tasks/1/{quick}")).status == 200
        return await node.propose(*proposal)

    monkeypatch.setattr(node, "propose", overtaken)
    assert (await call.post(f"/v1/tasks/1/{slow}")).status == 409
    node.sweep()
    expected = ("waiting", 2) if quick == "retry" else ("cancelled", 1)
    assert (node.ledger.describe(1).state, in_log(node)) == expected


async def test_the_refusal_to_cancel_a_dead_letter_says_what_to_do(node: FakeNode, call: Caller) -> None:
    die(node)
    answer = (await call.post("/v1/tasks/cancel", {"ids": ["1"]})).body
    assert answer["refused"][0]["error"].endswith("to give it up for good, close it")


async def test_only_dead_letters_are_closed(node: FakeNode, call: Caller) -> None:
    die(node)
    session = node.join("n3")
    node.settle(session, ids_of([2]), Result.DONE)
    node.claim(session, ids_of([3]))
    node.apply(Cancel(ids_of([4]), "bob"))
    answer = (await call.post("/v1/tasks/close", {"ids": ["1", "2", "3", "4", "5", "99"]})).body
    assert (answer["done"], [row["id"] for row in answer["refused"]]) == (1, ["2", "3", "4", "5", "99"])
    assert answer["refused"][0]["error"] == "nothing to close: it is executed, not a dead letter"
    states = [node.ledger.describe(task).state for task in range(2, 6)]
    assert (states, node.ledger.describe(4).is_closed) == (["executed", "claimed", "cancelled", "new"], False)


async def test_a_new_task_under_the_id_of_a_forgotten_dead_letter_is_not_closed(
    node: FakeNode, call: Caller
) -> None:
    die(node)
    forget(node)
    append(node)
    assert (await call.post("/v1/tasks/1/close")).status == 409


@pytest.mark.parametrize(("if_fails", "awaited"), [("wait", 1), ("run", None), ("cancel", None)])
async def test_a_task_behind_a_closed_dead_letter_does_what_if_fails_says(
    node: FakeNode, call: Caller, if_fails: str, awaited: int | None
) -> None:
    die(node)
    forget(node)
    batch = TaskBatch(
        queue="default", handler="shop.send", ids=ids_of([2]), bodies=(b"{}",), after=ONE, if_fails=if_fails
    )
    node.log.append([batch])
    await call.post("/v1/tasks/1/close")
    assert look_before(node.ledger, batch) == (awaited, 1)
    if awaited:
        assert await listed(call, "blocked") == ["2"]
        assert (await call.get("/v1/tasks/2/why")).body["summary"][1] == (
            "Task 1 is a dead letter that was closed. That one will never run, so cancel this one."
        )


def test_a_snapshot_keeps_who_closed_a_dead_letter_and_why(node: FakeNode) -> None:
    die(node)
    node.apply(Close(ONE, "ann", "withdrawn"))
    before = node.ledger.describe(1)
    node.ledger.restore(node.ledger.snapshot())
    assert node.apply(Revive(ONE))[0].spans[0].outcome is Outcome.CANCELLED
    assert node.ledger.describe(1) == before
    assert (before.by, before.reason) == ("ann", "withdrawn")
