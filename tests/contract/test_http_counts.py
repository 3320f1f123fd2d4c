"""Counts and filtered lists say what is true, also where tasks are many, nodes fail, or old rows are wrong."""

from __future__ import annotations

import asyncio
import sqlite3
import time
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.log.delay_port import RUN, Deferral, enqueued, when_admitted, when_executed, when_resumed
from oncekeeper.log.port import ParkedTask
from oncekeeper.message.value_keys import value_keys
from oncekeeper.message.wire import encode_task
from oncekeeper.node.api import PartitionStatus, PeerAnswer, PeerUnreachable
from oncekeeper.node.history.model import Attempt, Ending, TaskFilter
from oncekeeper.node.history.store import HistoryStore
from oncekeeper.node.peers import PeerClient
from oncekeeper.node.views.counts import census, queues
from oncekeeper.node.views.counts import open_tasks as backlog
from oncekeeper.node.views.search import search_waiting
from oncekeeper.raft.ledger.answers import Joined
from oncekeeper.raft.ledger.commands import Admit, Claim, Join, PutLimit, RaiseVersion, Result, Rule, Verdict
from oncekeeper.raft.ledger.limits import Limit
from oncekeeper.raft.ledger.value_table import VALUES_SINCE
from oncekeeper.worker.causes import cause_of_text
from tests.support.http_node import NOW_MS, TOKEN, Caller, FakeNode, one

TASK = {"handler": "shop.charge", "body": {"order_id": 1}}
MAIL = TASK | {"queue": "mail"}


def ended(number: int, fence: int, ending: Ending, error: str = "", at_ms: int = NOW_MS) -> Attempt:
    cause = cause_of_text(error) if error else None
    head = one(number), "default", "shop.charge", "n1", fence, 1
    return Attempt(*head, NOW_MS, 0, at_ms, ending, None, error, cause=cause)


async def listed(call: Caller, query: str, limit: int = 1) -> list[str]:
    ids = []
    after = ""
    while after is not None:
        page = (await call.get(f"/v1/tasks?{query}&limit={limit}&after={after}")).body
        ids += [row["id"] for row in page["tasks"]]
        after = page["next"]
    return ids


def store(node: FakeNode, number: int, due_ms: int) -> None:
    (place,) = node.log.find(number)
    node.log.delays.defer([Deferral(place.partition, place.offset, due_ms, RUN, place.batch)])


async def queue_rows(call: Caller) -> dict[str, tuple[int, int, int]]:
    rows = (await call.get("/v1/queues")).body["queues"]
    return {row["queue"]: (row["waiting"], row["delayed"], row["dependent"]) for row in rows}


# --- counts -------------------------------------------------------------------------------------------------


async def test_each_task_counts_once_wherever_it_waits(node: FakeNode, call: Caller) -> None:
    tomorrow = (datetime.now(UTC) + timedelta(days=1)).isoformat()
    await call.post("/v1/tasks", {"tasks": [MAIL] * 4})
    await call.post("/v1/tasks", {"tasks": [TASK | {"after": ["1"]}, TASK | {"due": tomorrow}]})
    await call.post("/v1/queues/mail/pause")
    store(node, 1, when_resumed("mail"))  # it is in the log, too
    store(node, 5, when_executed(1, False))
    await call.post("/v1/tasks/2/cancel")
    node.reports = {p: PartitionStatus(p, 0, 0) for p in node.log.ends()}

    assert await queue_rows(call) == {"mail": (3, 0, 0), "default": (1, 1, 1)}
    status = (await call.get("/v1/status")).body
    assert (status["tasks"]["waiting"], status["tasks"]["delayed"]) == (4, 1)
    assert (status["paused"], status["dependent"], status["estimated"]) == (3, 1, False)
    shown = (await call.get("/v1/snapshot")).body
    assert [shown[f"tasks_{name}"] for name in ("waiting", "paused", "dependent", "delayed")] == [0, 3, 1, 1]
    assert sorted(await listed(call, "state=waiting")) == ["1", "3", "4", "5"]
    assert sorted(await listed(call, "state=paused")) == ["1", "3", "4"]
    assert await listed(call, "state=paused&queue=default") == []
    node.settle(node.join(), one(3), Result.RETRY, 60_000)
    assert sorted(await listed(call, "state=delayed")) == ["3", "6"]
    assert await listed(call, "state=retrying") == ["3"]


async def test_a_task_in_the_partitions_of_two_nodes_is_in_the_metrics_of_one(
    node: FakeNode, call: Caller
) -> None:
    await call.post("/v1/tasks", TASK)
    node.log.append([node.log.find(1)[0].batch])
    counts = []
    for place in node.log.find(1):
        node.reports = {place.partition: PartitionStatus(place.partition, 0, 0)}
        counts.append((await call.get("/v1/snapshot")).body["tasks_waiting"])
    assert sorted(counts) == [0, 1]


@pytest.mark.parametrize("cause", ["retried", "enqueued twice"])
async def test_a_task_with_two_rows_in_the_store_is_listed_once(node: FakeNode, call: Caller, cause) -> None:
    await call.post("/v1/tasks", MAIL)
    if cause == "retried":
        await call.post("/v1/tasks/1/cancel")
        await call.post("/v1/tasks/1/retry")
        node.sweep()
    else:
        node.log.commit(node.log.ends())
        node.log.append([enqueued(node.log.find(1)[0].batch, 1)] * 2)
    await call.post("/v1/queues/mail/pause")
    first, second = (each for each in node.log.find(1) if cause == "retried" or each.batch.then)
    for place in first, second:
        node.log.delays.defer(
            [Deferral(place.partition, place.offset, when_resumed("mail"), RUN, place.batch)]
        )
    assert await listed(call, "state=waiting") == ["1"]


async def test_without_a_majority_tasks_that_have_ended_do_not_count_as_waiting(
    node: FakeNode, call: Caller
) -> None:
    await call.post("/v1/tasks", {"tasks": [TASK] * 3})
    node.settle(node.join(), one(1), Result.DONE)
    node.reports = {}
    node.quorum = False
    status = (await call.get("/v1/status")).body
    assert (status["tasks"]["waiting"], status["tasks"]["executed"], status["fresh"]) == (2, 1, False)


async def test_numbers_say_so_if_there_are_too_many_tasks_to_count(
    node: FakeNode, call: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backlog, "COUNTED_MAX", 2)
    monkeypatch.setattr(census, "ROWS_AT_ONCE", 2)
    monkeypatch.setattr(queues, "BUDGET", census.Budget(2, 1 << 20, 60))
    await call.post("/v1/tasks", {"tasks": [MAIL] * 5 + [TASK] * 2})
    await call.post("/v1/queues/mail/pause")
    for number, due_ms in enumerate([when_resumed("mail")] * 5 + [when_executed(1, False), NOW_MS * 2], 1):
        store(node, number, due_ms)

    answer = (await call.get("/v1/queues")).body
    assert (answer["more"], (await queue_rows(call))["mail"]) == (True, (5, 0, 0))
    status = (await call.get("/v1/status")).body
    assert (status["tasks"]["waiting"], status["tasks"]["delayed"]) == (6, 1)
    assert (status["paused"], status["dependent"], status["estimated"]) == (5, 1, True)


async def test_a_busy_cluster_estimates_what_a_calm_one_counts(
    node: FakeNode, call: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backlog, "COUNTED_MAX_IF_BUSY", 2)
    await call.post("/v1/tasks", {"tasks": [TASK] * 3})
    node.reports = {p: PartitionStatus(p, 0, 0) for p in node.log.ends()}
    for executed_since, is_estimated in ((1_000_000, True), (1, False)):
        node.caches[backlog._Pace] = backlog._Pace(time.monotonic() - 1, -executed_since)
        status = (await call.get("/v1/status")).body
        assert (status["tasks"]["waiting"], status["estimated"]) == (3, is_estimated)


async def test_many_paused_tasks_are_not_counted_anew_for_each_request(
    node: FakeNode, call: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {"COUNTED_MAX": 0, "KEPT_FROM": 0, "KEPT_S_A_TASK": 3600}.items():
        monkeypatch.setattr(backlog, name, value)
    await call.post("/v1/tasks", {"tasks": [MAIL] * 5})
    await call.post("/v1/queues/mail/pause")
    for number in range(1, 5):
        store(node, number, when_resumed("mail"))
    assert (await call.get("/v1/status")).body["paused"] == 4

    store(node, 5, when_resumed("mail"))
    monkeypatch.setattr(type(node.log.delays), "untimed_count", None)  # a call would fail
    assert (await call.get("/v1/status")).body["paused"] == 5


def test_tasks_of_a_resumed_queue_that_a_node_has_loaded_do_not_hide_the_delayed_ones() -> None:
    at = backlog.Positions({0: 2362}, {0: 2362}, stored={0: 2362}, untimed={0: 2200})
    view = PartitionStatus(0, 2362, 2362, waiting=500, in_hand=500, in_hand_untimed=500)
    assert backlog.estimate(view, at) == backlog.OpenTasks(waiting=2200, delayed=162)


async def test_a_queue_that_nobody_uses_can_be_paused_and_the_answer_says_so(
    node: FakeNode, call: Caller
) -> None:
    refused = await call.post("/v1/queues/defualt/pause", {"only_known": True})
    assert (refused.status, node.ledger.paused("defualt")) == (404, False)
    assert refused.body["error"] == "no handler or task has the queue 'defualt'; did you mean 'default'?"
    for _ in range(2):
        answer = (await call.post("/v1/queues/defualt/pause")).body
        assert answer == {"queue": "defualt", "paused": True, "known": False, "similar": ["default"]}
    assert (await call.post("/v1/queues/defualt/resume", {"only_known": True})).status == 200
    await call.post("/v1/tasks", MAIL)
    assert (await call.post("/v1/queues/mail/pause", {"only_known": True})).body["known"] is True


# --- lists --------------------------------------------------------------------------------------------------


async def test_filters_hold_for_suspects_and_cancelled_tasks(node: FakeNode, call: Caller) -> None:
    await call.post("/v1/tasks", {"tasks": [TASK, MAIL, TASK, MAIL, MAIL]})
    session = node.join()
    fence = node.settle(session, one(1), Result.DOUBT)
    node.records.add_attempts([ended(1, fence, Ending.DOUBT, "InDoubt: the bank did not answer")])
    node.settle(session, one(2), Result.DOUBT)
    for path in ("3/cancel", "4/cancel", "5/cancel", "4/retry", "4/cancel"):
        await call.post(f"/v1/tasks/{path}")
    expected = {
        "state=suspect": ["1", "2"], "state=in-doubt&queue=mail": ["2"], "state=suspect&handler=other": [],
        "state=suspect&error=BANK": ["1"], "state=suspect&until=2020-01-01T00:00:00Z": [],
        "state=cancelled": ["4", "5", "3"], "state=cancelled&queue=default": ["3"],
        "state=cancelled&handler=other": [], "state=cancelled&error=bank": [],
    }  # fmt: skip
    assert {query: await listed(call, query) for query in expected} == expected
    (row,) = (await call.get("/v1/suspects?queue=default")).body["suspects"]
    assert row["doubt"] == (await call.get("/v1/tasks/1")).body["doubt"] == "InDoubt: the bank did not answer"


@pytest.mark.parametrize(("query", "field"), [
    ("state=dead&due_before=2030-01-01T00:00:00Z", "due_before"), ("due_before=2030-01-01T00:00:00Z", "due_before"),
    ("uncopied=1", "uncopied"), ("state=cancelled&after=5.0", "after"), ("state=dead&after=5.0", "after"),
])  # fmt: skip
async def test_a_filter_that_cannot_be_applied_is_refused(call: Caller, query: str, field: str) -> None:
    answer = await call.get(f"/v1/tasks?{query}")
    assert (answer.status, answer.body["field"]) == (400, field)


async def test_dead_letters_come_newest_first(node: FakeNode, call: Caller) -> None:
    await call.post("/v1/tasks", {"tasks": [TASK, MAIL, TASK, TASK]})
    session = node.join()
    for number in (3, 1, 2, 4):
        message = encode_task(node.log.find(number)[0].batch)
        node.log.park([ParkedTask("dead", number, message, "closed", NOW_MS)])
        node.settle(session, one(number), Result.DEAD)
    assert await listed(call, "state=dead") == ["4", "2", "1", "3"]
    assert await listed(call, "state=dead&queue=default") == ["4", "1", "3"]


async def test_a_task_is_listed_once_also_if_it_had_several_attempts_or_none(
    node: FakeNode, call: Caller
) -> None:
    await call.post("/v1/tasks", {"tasks": [TASK] * 2})
    session = node.join()
    for result, ending, error in ((Result.RETRY, Ending.RETRY, "busy"),) * 2 + (
        (Result.DONE, Ending.DONE, ""),
    ):
        node.records.add_attempts([ended(1, node.settle(session, one(1), result), ending, error, NOW_MS - 1)])
    fence = node.settle(session, one(2), Result.DOUBT)
    node.apply(Rule(one(2), Verdict.EXECUTED, "human:ana", "", fence))
    expected = {"": ["1"], "error=busy": ["1"], "state=executed&handler=shop.charge": ["2", "1"]}
    assert {query: await listed(call, query) for query in expected} == expected


async def test_a_task_that_has_not_ended_shows_its_error_its_attempt_and_its_limit(
    node: FakeNode, call: Caller
) -> None:
    await call.post("/v1/tasks", {"tasks": [TASK] * 3})
    node.apply(RaiseVersion(2, ()))
    (joined,) = node.apply(Join("n1", 1, 4000, speaks=2))
    assert isinstance(joined, Joined)
    session = joined.session
    fence = node.settle(session, one(1), Result.RETRY, delay_ms=30_000)
    node.records.add_attempts([ended(1, fence, Ending.RETRY, "OSError: busy")])
    fence = node.claim(session, one(2))
    node.apply(PutLimit("queue:default", Limit(running=5)))

    (row,) = (await call.get("/v1/tasks?state=delayed")).body["tasks"]
    assert (row["state_name"], row["attempt"], row["error"]) == ("retrying", 1, "OSError: busy")
    assert await listed(call, "state=delayed&error=closed") == []
    running = (await call.get("/v1/tasks/2")).body["running"]
    assert running == {"attempt": 1, "fence": fence, "node": "n1", "claimed": "2026-05-28T20:26:40.000Z"}
    (limit,) = (await call.get("/v1/tasks/3")).body["limits"]
    assert limit == {"scope": "queue default", "rate": None, "concurrency": 5, "full": False, "next_in_ms": 0}


# --- nodes that fail ----------------------------------------------------------------------------------------


async def test_a_node_that_answers_with_an_error_is_not_called_silent(node: FakeNode, call: Caller) -> None:
    await call.post("/v1/tasks", TASK)
    node.peers = {"n2": "127.0.0.1:9", "n3": "127.0.0.1:10"}
    node.answers["n2"] = lambda method, path: PeerAnswer(500, {"error": "a fault"})
    for path in ("status", "nodes", "errors", "tasks", "tasks/1", "tasks/1/logs"):
        body = (await call.get(f"/v1/{path}")).body
        assert (body["unreachable"], body["faults"]) == (
            ["n2", "n3"],
            {"n2": "it answered with status 500: a fault"},
        )
    titles = [need["title"] for need in (await call.get("/v1/attention")).body["needs"]]
    assert titles == ["n2 answers with an error", "n3 does not answer"]


async def test_a_frozen_node_is_not_asked_again_until_it_shows_that_it_lives() -> None:
    thawed = asyncio.Event()
    asked = []

    async def answer(request: web.BaseRequest) -> web.Response:
        asked.append(request.path)
        await thawed.wait()
        return web.json_response({})

    async with RawTestServer(answer) as server:
        peers = PeerClient({"n2": f"127.0.0.1:{server.port}"}, TOKEN)
        with pytest.raises(PeerUnreachable, match="no answer within"):
            await peers.ask("n2", "GET", "/v1/first", timeout_ms=50)
        with pytest.raises(PeerUnreachable, match="it has stopped answering"):
            await peers.ask("n2", "GET", "/v1/second")
        thawed.set()
        status: Any = None
        async with asyncio.timeout(30):
            while status != 200:
                (reply,) = await asyncio.gather(peers.ask("n2", "GET", "/v1/third"), return_exceptions=True)
                status = getattr(reply, "status", None)
        await peers.close()
    assert "/v1/second" not in asked


def test_a_dead_letter_that_was_stored_without_a_time_gets_its_time_and_its_cause_back(
    tmp_path: Path,
) -> None:
    path = tmp_path / "history.db"
    error = "handler='shop.new' is not registered by the application"
    records = HistoryStore(path, clock_ms=lambda: NOW_MS)
    records.add_attempts([ended(1, 5, Ending.DONE), ended(2, 6, Ending.DEAD, error)])
    records.close()
    with closing(sqlite3.connect(path)) as file:  # as an earlier release has left it
        file.executescript(
            "UPDATE attempts SET ended_ms = 0 WHERE row = 2; DELETE FROM cause_hours; DELETE FROM causes"
        )

    records = HistoryStore(path, clock_ms=lambda: NOW_MS)
    (hour,) = records.cause_hours(NOW_MS)
    page = records.search(TaskFilter(since_ms=NOW_MS, cause=hour.cause.id), 10)
    records.close()
    assert (hour.gave_up, page.attempts) == (1, (ended(2, 6, Ending.DEAD, error),))


# --- lines of values ----------------------------------------------------------------------------------------


async def test_tasks_in_the_lines_of_values_wait_and_only_those_with_a_place_are_looked_for_among_the_running(
    node: FakeNode, call: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    rule = ValueRule("order_id", ordered="order_id")
    node.apply(*(RaiseVersion(version, ()) for version in range(2, VALUES_SINCE + 1)))
    session = node.join()
    await call.post("/v1/tasks", {"tasks": [TASK | {"body": {"order_id": at % 3}} for at in range(9)]})
    for number in range(1, 10):
        (place,) = node.log.find(number)
        (key,) = value_keys(rule, "shop.charge", place.batch.bodies)
        store(node, number, when_admitted(key))
        node.apply(Admit(one(number), "shop.charge", rule, key, place.partition, (place.offset,)))
        node.apply(Claim(session, one(number), needs_permit=True))
    node.log.commit(node.log.ends())
    monkeypatch.setattr(search_waiting, "ROWS_LOOKED_AT", 2)
    assert sorted(await listed(call, "state=running")) == ["1", "2", "3"]
    assert sorted(await listed(call, "state=waiting")) == list("456789")
    assert (await listed(call, "state=blocked"), await listed(call, "state=delayed")) == ([], [])
    monkeypatch.setattr(backlog, "COUNTED_MAX", 0)
    status = (await call.get("/v1/status")).body
    assert (status["estimated"], status["tasks"]["delayed"], status["dependent"]) == (True, 0, 0)
    assert (await call.get("/v1/backlog")).body["waiting"] == 6
    assert (await call.get("/v1/queues")).body["queues"][0]["oldest_ms_ago"] is not None
