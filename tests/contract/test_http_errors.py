"""Failures by cause, and acts on many tasks, over a real server."""

from __future__ import annotations

import time
from typing import Any

import msgspec
import pytest

from oncekeeper.log.port import ParkedTask
from oncekeeper.message.wire import encode_task
from oncekeeper.node.history.model import Attempt, CauseHour, Ending
from oncekeeper.node.views.search.failures import HOUR_MS, DeadOfCause, LocalCauses
from oncekeeper.raft.ledger.commands import Result
from oncekeeper.worker.causes import Cause
from tests.support.http_node import NOW_MS, Caller, FakeNode, one

TASK = {"handler": "shop.charge", "body": {"order_id": 1}}
REFUSED = Cause("v1:00000000000000aa", "ConnectionError: refused by <address>", "shop.bank.call")
CLOSED = Cause("v1:00000000000000bb", "ValueError: closed")


def kill(node: FakeNode, session: int, number: int, cause: Cause, ended_ms: int) -> None:
    """The task fails for good, and is parked and recorded as a node does it."""
    (place,) = node.log.find(number)
    error = cause.title.replace("<address>", f"10.0.0.{number}")
    node.log.park([ParkedTask("dead", number, encode_task(place.batch), error, NOW_MS)])
    fence = node.settle(session, one(number), Result.DEAD)
    ended = Attempt(
        one(number), "default", "shop.charge", "n1", fence, 4, 1, 1, ended_ms, Ending.DEAD, None, error, cause=cause
    )  # fmt: skip
    node.records.add_attempts([ended])


async def test_attention_names_only_the_handlers_whose_tasks_gave_up(node: FakeNode, call: Caller) -> None:
    now_ms = time.time_ns() // 1_000_000
    await call.post("/v1/tasks", {"tasks": [TASK] * 2})
    kill(node, node.join(), 1, REFUSED, now_ms)
    neighbour = Attempt(
        one(2), "default", "shop.mail", "n1", 1, 1, 1, 1, now_ms, Ending.DOUBT, None, "lost", cause=REFUSED
    )  # fmt: skip
    node.records.add_attempts([neighbour])
    node.records.flush()
    (row,) = (await call.get("/v1/errors")).body["errors"]
    assert (sorted(row["handlers"]), row["dead_handlers"]) == (["shop.charge", "shop.mail"], ["shop.charge"])
    assert [need["detail"] for need in (await call.get("/v1/attention")).body["needs"]] == ["shop.charge"]


async def test_failures_are_merged_over_nodes_and_a_retried_task_lies_dead_no_more(
    node: FakeNode, call: Caller
) -> None:
    now_ms = time.time_ns() // 1_000_000
    hour_ms = now_ms // HOUR_MS * HOUR_MS
    elsewhere = CauseHour(REFUSED, "shop.refund", hour_ms - HOUR_MS, 7, 2, hour_ms - 9, hour_ms - 5)
    node.peers = {"n2": "127.0.0.1:1", "n3": "127.0.0.1:1"}
    asked: list[str] = []

    def answer(method: str, path: str) -> Any:
        asked.append(path)
        if path.startswith("/v1/status"):
            return msgspec.to_builtins(msgspec.structs.replace(node.local_status(), node="n2", partitions=()))
        return msgspec.to_builtins(LocalCauses((elsewhere,), {REFUSED.id: DeadOfCause(2, hour_ms - 9)}))

    node.answers["n2"] = answer
    await call.post("/v1/tasks", {"tasks": [TASK] * 4})
    session = node.join()
    for number, cause in ((1, REFUSED), (2, REFUSED), (3, CLOSED)):
        kill(node, session, number, cause, now_ms)
    node.records.flush()
    body = (await call.get("/v1/errors?hours=3")).body
    assert asked == ["/v1/errors?local=1&hours=3"]
    assert body["unreachable"] == ["n3"]
    rows = {row["cause"]: row for row in body["errors"]}
    refused = rows[REFUSED.id]
    assert (refused["title"], refused["place"]) == (REFUSED.title, REFUSED.place)
    assert refused["example"] == "ConnectionError: refused by 10.0.0.2"
    assert (refused["failed"], refused["dead"], refused["by_hour"]) == (9, 4, [0, 7, 2])
    assert refused["handlers"] == refused["dead_handlers"] == ["shop.refund", "shop.charge"]
    assert refused["first"] == refused["dead_since"] < refused["last"]
    assert (rows[CLOSED.id]["dead"], rows[CLOSED.id]["dead_more"]) == (1, False)

    # The first one is retried, and fails again for another cause.
    assert (await call.post("/v1/tasks/1/retry")).status == 200
    node.sweep()
    kill_again = node.settle(session, one(1), Result.DEAD)
    assert kill_again
    rows = {row["cause"]: row for row in (await call.get("/v1/errors?hours=1")).body["errors"]}
    assert (rows[REFUSED.id]["dead"], rows[REFUSED.id]["failed"]) == (3, 9)

    needs = (await call.get("/v1/attention")).body["needs"]
    assert [(need["kind"], need["count"], need["command"]) for need in needs] == [
        ("cause", 3, f"oncekeeper task list --state dead --cause {REFUSED.id}"),
        ("cause", 1, f"oncekeeper task list --state dead --cause {CLOSED.id}"),
        ("node", 1, "oncekeeper nodes"),
    ]


async def test_the_dead_tasks_of_a_cause_are_found_and_retried_with_one_request(
    node: FakeNode, call: Caller
) -> None:
    await call.post("/v1/tasks", {"tasks": [TASK] * 6})
    session = node.join()
    for number, cause in ((1, REFUSED), (2, CLOSED), (3, REFUSED), (4, REFUSED)):
        kill(node, session, number, cause, NOW_MS + number)
    node.settle(session, one(5), Result.DONE)
    search = f"/v1/tasks?state=dead&cause={REFUSED.id}"
    assert [row["id"] for row in (await call.get(search)).body["tasks"]] == ["4", "3", "1"]
    answer = await call.post("/v1/tasks/retry", {"ids": ["1", "3", "3", "5", "6", "99999"], "by": "ana"})
    refused = {row["id"]: row["error"] for row in answer.body["refused"]}
    assert (answer.status, answer.body["done"], sorted(refused)) == (200, 2, ["5", "6", "99999"])
    assert refused["5"] == "nothing to retry: it is executed, for good"
    assert refused["99999"] == "no task 99999 is known"
    assert [row["id"] for row in (await call.get(search)).body["tasks"]] == ["4"]
    node.sweep()
    assert [node.ledger.describe(number).state for number in (1, 3)] == ["waiting", "waiting"]
    assert len(node.log.find(1)) == 2, "it was appended again"
    events = node.records.events(1)
    assert [event.by for event in events] == ["ana"]


async def test_many_tasks_are_cancelled_with_one_request(node: FakeNode, call: Caller) -> None:
    await call.post("/v1/tasks", {"tasks": [TASK] * 50})
    node.claim(node.join(), one(7))
    ids = [str(number) for number in range(1, 51)]
    before = node.ledger.applied_index
    answer = await call.post("/v1/tasks/cancel", {"ids": ids})
    assert node.ledger.applied_index == before + 1, "it was one command"
    assert (answer.body["done"], [row["id"] for row in answer.body["refused"]]) == (49, ["7"])
    assert (await call.post("/v1/tasks/cancel", {"ids": []})).body["field"] == "ids"
    assert (await call.post("/v1/tasks/cancel", {"ids": ["x"]})).body["field"] == "ids[0]"
    node.quorum = False
    assert (await call.post("/v1/tasks/cancel", {"ids": ids})).status == 503


async def test_a_cause_with_very_many_dead_tasks_is_not_counted_to_its_end_and_all_others_are(
    node: FakeNode, call: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("oncekeeper.node.views.search.failures.LOOKED_AT_MAX", 5)
    await call.post("/v1/tasks", {"tasks": [TASK] * 9})
    session = node.join()
    for number in range(1, 10):
        cause = REFUSED if number < 3 else CLOSED
        kill(node, session, number, cause, time.time_ns() // 1_000_000)
    node.records.flush()
    rows = (await call.get("/v1/errors")).body["errors"]
    assert {row["cause"]: (row["failed"], row["dead"], row["dead_more"]) for row in rows} == {
        CLOSED.id: (7, 3, True),
        REFUSED.id: (2, 2, False),
    }
    await call.post("/v1/tasks/retry", {"ids": [str(number) for number in range(3, 10)]})
    rows = (await call.get("/v1/errors")).body["errors"]
    assert [(row["cause"], row["dead"], row["dead_more"]) for row in rows] == [
        (REFUSED.id, 2, False),
        (CLOSED.id, 0, False),
    ], "no others can be dead, because the ledger counts two"
