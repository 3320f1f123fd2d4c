"""The number for autoscalers counts the tasks that need a worker, and is 0 only if there are none."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from oncekeeper.connection.discovery import role_token
from oncekeeper.errors import LogUnusable
from oncekeeper.log.delay_port import when_executed, when_resumed
from oncekeeper.node.api import FlowStatus
from oncekeeper.node.views.counts import census, demand
from oncekeeper.raft.ledger.commands import Result, Rule, Verdict
from oncekeeper.sql.outbox_look import OutboxLook, OutboxRows, unwatched
from tests.contract.test_http_counts import MAIL, TASK, store
from tests.support.http_node import NOW_MS, TOKEN, Caller, FakeNode, one

VIDEO = TASK | {"queue": "video"}


def tomorrow() -> str:
    return (datetime.now(UTC) + timedelta(days=1)).isoformat()


async def backlog(call: Caller, queues: str = "") -> dict[str, Any]:
    answer = await call.get(f"/v1/backlog?queues={queues}", token=role_token(TOKEN, "metrics"))
    assert answer.status == 200, answer.body
    return answer.body


def counted(waiting: int = 0, running: int = 0, in_doubt: int = 0, more: bool = False) -> dict[str, Any]:
    whole = waiting + running + in_doubt
    return {"backlog": whole, "waiting": waiting, "running": running, "in_doubt": in_doubt, "more": more}


def forget_ended(node: FakeNode) -> None:
    """Moves all positions to the ends, as owners do when each task has ended or is in the store."""
    node.log.commit(node.log.ends())


async def test_due_and_running_tasks_of_the_named_queues_count(node: FakeNode, call: Caller) -> None:
    assert await backlog(call) == counted()
    later = [TASK | {"after": ["1"]}, TASK | {"due": tomorrow()}]
    await call.post("/v1/tasks", {"tasks": [MAIL] * 6 + [VIDEO] * 3 + [TASK]})
    await call.post("/v1/tasks", {"tasks": later})
    session = node.join()
    node.claim(session, one(1))
    node.settle(session, one(2), Result.DONE)
    node.settle(session, one(3), Result.RETRY, 60_000)
    await call.post("/v1/tasks/4/cancel")
    node.claim(session, one(7))
    await call.post("/v1/queues/video/pause")
    assert {
        queues: await backlog(call, queues) for queues in ("", "mail", "video", "default,mail", "new")
    } == {
        "": counted(3, 2),
        "mail": counted(2, 1),
        "video": counted(0, 1),
        "default,mail": counted(3, 1),
        "new": counted(),
    }


async def test_tasks_in_the_store_count_if_they_could_run(node: FakeNode, call: Caller) -> None:
    await call.post("/v1/tasks", {"tasks": [MAIL] * 4})
    await call.post("/v1/tasks", {"tasks": [MAIL | {"after": ["1"]}, MAIL | {"after": ["2"]}]})
    node.settle(node.join(), one(1), Result.DONE)
    times = NOW_MS, 2 * NOW_MS, when_resumed("mail"), when_executed(1, False), when_executed(2, False)
    for number, due_ms in enumerate(times, 2):
        store(node, number, due_ms)
    forget_ended(node)
    assert await backlog(call, "mail") == counted(3)


async def test_a_suspect_needs_a_worker_for_its_check_until_it_waits_for_a_person(
    node: FakeNode, call: Caller
) -> None:
    await call.post("/v1/tasks", MAIL)
    fence = node.settle(node.join(), one(1), Result.DOUBT)
    assert await backlog(call, "mail") == counted(in_doubt=1)
    node.apply(Rule(one(1), Verdict.HELD, "policy", "", fence))
    assert await backlog(call, "mail") == counted()


async def test_many_delayed_tasks_do_not_hide_that_nothing_is_due(
    node: FakeNode, call: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(census, "ROWS_AT_ONCE", 1)
    monkeypatch.setattr(demand, "BUDGET", census.Budget(2, 1 << 20, 60))
    await call.post("/v1/tasks", {"tasks": [MAIL] * 5})
    for number in range(1, 6):
        store(node, number, 2 * NOW_MS + number)
    forget_ended(node)
    assert await backlog(call) == counted()


async def test_with_too_many_tasks_the_nodes_say_what_they_have_and_none_is_not_believed(
    node: FakeNode, call: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(demand, "BUDGET", census.Budget(0, 0, 60))
    await call.post("/v1/tasks", {"tasks": [MAIL, VIDEO, TASK]})
    await call.post("/v1/queues/default/pause")
    monkeypatch.setattr(node, "flow", lambda: FlowStatus({}, {"mail": (3, 1), "default": (9, 0)}, {}))
    node.peers = {"n2": "127.0.0.1:2"}
    node.answers["n2"] = lambda *_: {"queues": [{"queue": "mail", "waiting": 40, "running": 8}]}
    assert await backlog(call, "mail,default") == counted(43, 9, more=True)
    answer = await call.get("/v1/backlog?queues=video")
    assert (answer.status, "too many other tasks" in answer.body["error"]) == (503, True)


async def test_without_a_majority_or_without_the_log_there_is_no_number(
    node: FakeNode, call: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def unusable(work: object) -> None:
        raise LogUnusable("the database does not answer")

    node.quorum = False
    answers = [await call.get("/v1/backlog")]
    node.quorum = True
    monkeypatch.setattr(node, "with_log", unusable)
    answers.append(await call.get("/v1/backlog"))
    assert [(each.status, each.body["error"]) for each in answers] == [
        (503, "the backlog is not known: this node reaches no majority of the nodes"),
        (503, "the database does not answer"),
    ]


@pytest.mark.parametrize("queues", ["mail,", "mail|video", ","])
async def test_a_text_that_names_no_queues_is_refused(call: Caller, queues: str) -> None:
    answer = await call.get("/v1/backlog", params={"queues": queues})
    assert (answer.status, answer.body["field"]) == (400, "queues")


@pytest.mark.parametrize(
    ("look", "needs_worker"),
    [
        (OutboxLook(), False),
        (OutboxLook((OutboxRows("shop", 2, "1", True, "wrong"), OutboxRows("other", 2, "3", False))), False),
        (OutboxLook((OutboxRows("shop", 2, "1", True),)), True),
        (unwatched(["shop"]), True),
        (OutboxLook(keepers=((),)), True),
        (OutboxLook(keepers=(("mail", "video"),)), True),
        (OutboxLook(keepers=(("video",),)), False),
    ],
)
async def test_the_backlog_is_not_zero_while_rows_may_wait_in_the_outbox(
    node: FakeNode, call: Caller, look: OutboxLook, needs_worker: bool
) -> None:
    node.outbox = look
    assert await backlog(call, "mail") == counted() | ({"backlog": 1, "outbox": 1} if needs_worker else {})
