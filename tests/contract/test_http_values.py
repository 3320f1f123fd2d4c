"""Tasks with a rule for each value, over HTTP: their marks, their order, and the ids of unique tasks."""

from __future__ import annotations

import json
from collections.abc import Sequence

import pytest

from oncekeeper.dedup.ids import parse_id
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.value_keys import value_keys
from oncekeeper.node.operations import first_tasks
from oncekeeper.raft.ledger.commands import Admit, RaiseVersion
from oncekeeper.raft.ledger.versions import NEWEST
from tests.support.http_node import Caller, FakeNode, handler, one
from tests.support.log_suite import everything

ORDERED = ValueRule("account", ordered="account")
UNIQUE = ValueRule("page", unique="waiting")
REFRESH = {"handler": "shop.refresh", "body": {"page": 7}}


@pytest.fixture(autouse=True)
def handlers(node: FakeNode) -> None:
    node.apply(*(RaiseVersion(version, ()) for version in range(2, NEWEST + 1)))
    rules = {"shop.book": ORDERED.text, "shop.refresh": UNIQUE.text, "shop.charge": ""}
    node.handlers = {name: handler(name, per=per) for name, per in rules.items()}


def book(account: int, number: int, **more: object) -> dict[str, object]:
    return {"handler": "shop.book", "body": {"account": account, "number": number}, **more}


def rows_of(node: FakeNode) -> list[TaskBatch]:
    return [row.batch for rows in everything(node.log).values() for row in rows]


def admit(node: FakeNode, task_id: int) -> None:
    (key,) = value_keys(UNIQUE, "shop.refresh", [b'{"page":7}'])
    node.apply(Admit(one(task_id), "shop.refresh", UNIQUE, key, 0, (task_id,)))


async def test_the_node_marks_tasks_by_its_own_handlers_unless_they_promise_less(
    node: FakeNode, call: Caller
) -> None:
    said = {"submitted_by": "me\tper=number concurrency=9"}
    await call.post(
        "/v1/tasks", {"tasks": [book(1, 1, **said), {"handler": "shop.charge", "body": {}, **said}]}
    )
    rules = {"shop.book": ORDERED.text, "shop.charge": "number concurrency=9"}
    assert {row.handler: row.per for row in rows_of(node)} == rules


async def test_an_ordered_task_in_another_queue_is_refused(node: FakeNode, call: Caller) -> None:
    answer = await call.post("/v1/tasks", {"tasks": [book(1, 1), book(1, 2, queue="fast")]})
    assert (answer.status, answer.body["field"], rows_of(node)) == (400, "tasks[1].queue", [])


async def test_many_tasks_share_rows_and_keep_the_order_of_each_value(node: FakeNode, call: Caller) -> None:
    tasks = [book(3, -1, key="first"), *(book(number % 50, number) for number in range(200))]
    ids = (await call.post("/v1/tasks", {"tasks": tasks})).body["ids"]
    rows = rows_of(node)
    stored = {
        task_id: json.loads(body) for row in rows for task_id, body in zip(row.ids, row.bodies, strict=True)
    }
    assert [stored[parse_id(each)] for each in ids] == [task["body"] for task in tasks]
    assert [body["number"] for body in stored.values() if body["account"] == 3] == [-1, 3, 53, 103, 153]
    assert len(rows) <= 1 + node.log.partitions


async def test_a_submit_that_loses_a_race_gets_the_id_of_the_winner(
    node: FakeNode, call: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    winner = (await call.post("/v1/ids", {"count": 1})).body["start"]
    append = node.append

    async def append_and_admit(batches: Sequence[TaskBatch]) -> int:
        admit(node, winner)
        admit(node, batches[0].ids.runs[0][0])
        return await append(batches)

    monkeypatch.setattr(node, "append", append_and_admit)
    answers = [(await call.post("/v1/tasks", REFRESH)).body for _ in range(2)]
    assert answers == [{"ids": [str(winner)], "duplicates": 1}] * 2
    (loser,) = rows_of(node)  # the second submit has stored nothing
    asked = await call.post("/v1/tasks/first", REFRESH | {"id": str(loser.ids.runs[0][0])})
    assert asked.body == {"id": str(winner)}


@pytest.mark.parametrize("reason", ["key", "due", "after", "id", "no quorum", "started"])
async def test_a_submit_is_stored_unless_the_open_task_surely_stands_for_it(
    node: FakeNode, call: Caller, monkeypatch: pytest.MonkeyPatch, reason: str
) -> None:
    monkeypatch.setattr(first_tasks, "WAIT_S", 0)
    (first,) = (await call.post("/v1/tasks", REFRESH)).body["ids"]
    admit(node, int(first))
    assert (await call.post("/v1/tasks/first", REFRESH)).body == {"id": first}
    more = {"key": "k", "due": "2020-01-01T00:00:00Z", "after": [first], "id": "99"}
    if reason == "started":  # this replica learns it only at the barrier

        async def barrier(timeout_ms: int) -> None:
            node.claim(node.join(), one(int(first)))

        monkeypatch.setattr(node, "barrier", barrier)
    node.quorum = reason != "no quorum"
    answer = await call.post("/v1/tasks", REFRESH | ({reason: more[reason]} if reason in more else {}))
    assert (answer.body["ids"] != [first], answer.body["duplicates"], len(rows_of(node))) == (True, 0, 2)


async def test_the_open_task_does_not_hide_a_wrong_body(node: FakeNode, call: Caller) -> None:
    admit(node, (await call.post("/v1/ids", {"count": 1})).body["start"])
    node.wrong_body = (0, "color: unknown field")
    assert (await call.post("/v1/tasks", REFRESH)).status == 400


async def test_a_unique_task_with_an_expiry_is_stored_although_an_open_one_waits(
    node: FakeNode, call: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(first_tasks, "WAIT_S", 0)
    node.handlers["shop.refresh"] = handler("shop.refresh", per=UNIQUE.text, expires_ms=1_000)
    (first,) = (await call.post("/v1/tasks", REFRESH)).body["ids"]
    admit(node, int(first))
    assert (await call.post("/v1/tasks/first", REFRESH)).body["id"] is None
    await call.post("/v1/tasks", REFRESH)
    assert len(rows_of(node)) == 2
