"""The HTTP API over a real server on loopback: who may speak, what is taken, what is answered."""

from __future__ import annotations

import asyncio
import re
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import msgspec
import pytest

from oncekeeper import Client, ClusterUnreachable
from oncekeeper.connection.discovery import ROLES, role_token
from oncekeeper.dedup.ids import Ids
from oncekeeper.log.delay_port import RUN, Deferral
from oncekeeper.log.port import TaskResult
from oncekeeper.node.cluster.config import Address
from oncekeeper.node.history.model import Attempt, Ending
from oncekeeper.node.http.requests import HEALTH, Route
from oncekeeper.node.http.routes import ROUTES
from oncekeeper.node.http.server import HttpServer
from oncekeeper.node.peers import PeerClient
from oncekeeper.raft.ledger.cancel_causes import EXPIRED
from oncekeeper.raft.ledger.commands import (
    AllocateIds,
    Cancel,
    Join,
    RaiseVersion,
    Result,
    Rule,
    Settle,
    Settlement,
    Verdict,
)
from tests.support.http_node import NOW_MS, TOKEN, Caller, FakeNode, one, settled

TASK = {"handler": "shop.charge", "body": {"order_id": 1}}


def attempt(ids: Ids, **changes: Any) -> Attempt:
    fields: dict[str, Any] = {
        "queue": "default", "handler": "shop.charge", "node": "n1", "fence": 5, "attempt": 1,
        "claimed_ms": NOW_MS, "started_ms": NOW_MS, "ended_ms": NOW_MS + 5, "ending": Ending.DONE,
    }  # fmt: skip
    return Attempt(ids=ids, **(fields | changes))


async def test_the_client_finds_tasks_on_all_pages(
    node: FakeNode, call: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ONCEKEEPER_TOKEN", role_token(TOKEN, "view"))
    ids = (await call.post("/v1/tasks", {"tasks": [TASK] * 120})).body["ids"]
    with Client(f"http://127.0.0.1:{call.port}") as client:
        found = await asyncio.to_thread(lambda: list(client.tasks("waiting", handler="shop.charge")))
        assert sorted(task["id"] for task in found) == sorted(ids)
        node.peers = {"n2": "127.0.0.1:9"}  # it is dead
        with pytest.raises(ClusterUnreachable, match="n2 did not answer, and may know more of these tasks"):
            await asyncio.to_thread(lambda: list(client.tasks("executed")))


# --- who may speak ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("token", [None, "", "b" * 64, TOKEN[:-1], TOKEN + "a", "\xe9"])
async def test_without_the_token_nothing_is_told_or_done(
    node: FakeNode, call: Caller, token: str | None
) -> None:
    for method, path in (("GET", "/v1/status"), ("POST", "/v1/tasks"), ("GET", "/v1/nothing")):
        answer = await call.ask(method, path, token=token)
        assert (answer.status, answer.body["field"]) == (401, "Authorization")
    assert node.log.ends() == {0: 0, 1: 0, 2: 0}


@pytest.mark.parametrize(
    "route", [route for route in ROUTES if route.path != HEALTH], ids=lambda route: route.name
)
async def test_a_role_may_do_what_the_table_of_routes_says(
    node: FakeNode, call: Caller, route: Route
) -> None:
    for role, may in ROLES.items():
        path = re.sub("{(id|name|queue)}", "1", route.path)
        answer = await call.ask(route.method, path, token=role_token(TOKEN, role), data=b"{")
        assert (answer.status == 403) == (not set(may) & set(route.may.split())), (role, answer.body)
        assert answer.status != 401


async def test_the_holder_of_a_workers_token_cannot_change_its_queues(call: Caller) -> None:
    token = role_token(TOKEN, "worker", ["video", "a.b:c"])
    me = {"name": "", "role": "worker", "revision": 0, "queues": ["a.b:c", "video"]}
    assert (await call.get("/v1/me", token=token)).body == me
    assert (await call.get("/v1/me", token=role_token(TOKEN, "worker"))).body == me | {"queues": []}
    digest = token.rpartition("/")[2]
    for front in (
        "",
        "worker/",
        "worker//",
        "worker/video/",
        "worker/a.b:c,mail,video/",
        "admin/a.b:c,video/",
    ):
        assert (await call.get("/v1/me", token=front + digest)).status == 401, front


async def test_a_workers_key_keeps_its_queues(node: FakeNode, call: Caller) -> None:
    for version in range(2, 7):
        node.apply(RaiseVersion(version, ()))
    queues = [f"queue.{number}" for number in range(10)]
    key = (await call.ask("PUT", "/v1/access/pool", json={"role": "worker", "queues": queues})).body["key"]
    me = (await call.get("/v1/me", token=key)).body
    (row,) = (await call.get("/v1/access")).body["access"]
    assert (me["role"], me["queues"]) == (row["role"], row["queues"]) == ("worker", queues)
    for role, wrong in (("view", "mail"), ("worker", "a,b"), ("worker", ""), ("worker", "a\n")):
        answer = await call.ask("PUT", "/v1/access/pool", json={"role": role, "queues": [wrong]})
        assert (answer.status, answer.body["field"][:6]) == (400, "queues")


async def test_a_person_has_a_key_with_a_role_and_is_the_author_of_what_it_does(
    node: FakeNode, call: Caller
) -> None:
    for version in (2, 3, 4):
        node.apply(RaiseVersion(version, ()))
    made = (await call.ask("PUT", "/v1/access/ann", json={"role": "operate", "by": "root"})).body
    key = made["key"]
    assert (await call.get("/v1/me", token=key)).body["name"] == "ann"
    assert (await call.post("/v1/queues/mail/pause", {"by": "bob"}, token=key)).status == 200
    assert node.ledger.queues["mail"].by == "ann"
    task = {"handler": "shop.charge", "body": {}, "submitted_by": "bob"}
    assert (await call.post("/v1/tasks", task, token=key)).status == 200
    assert (await call.get("/v1/tasks/1", token=key)).body["submitted_by"] == "ann"
    assert (await call.get("/v1/access", token=key)).status == 403, "only an admin sees who may what"
    for wrong in (f"bob.{key.partition('.')[2]}", f"{key}x", "ann.", "ann", ".", "é.x"):
        assert (await call.get("/v1/me", token=wrong)).status == 401

    node.takes_work = False  # it has just started: another node may know the key
    assert (await call.get("/v1/me", token="bob.x")).status == 503
    assert (await call.get("/v1/me", token="b" * 64)).status == 401
    node.takes_work = True

    (row,) = (await call.get("/v1/access")).body["access"]
    assert (row["name"], row["role"], row["by"], row["expires"]) == ("ann", "operate", "root", None)
    newer = (await call.ask("PUT", "/v1/access/ann", json={"role": "admin"})).body["key"]
    assert (await call.get("/v1/me", token=key)).status == 401, "a new key ends the former one"
    assert (await call.get("/v1/access", token=newer)).status == 200
    past = {"role": "view", "expires": "2020-01-01T00:00:00Z"}
    for role in ROLES:
        theirs = (await call.ask("PUT", "/v1/access/carl", json={"role": role})).body["key"]
        assert (await call.get("/v1/me", token=theirs)).body["role"] == role
    expired = (await call.ask("PUT", "/v1/access/carl", json=past)).body["key"]
    assert (await call.get("/v1/me", token=expired)).status == 401
    assert (await call.ask("DELETE", "/v1/access/ann")).status == 200
    assert (await call.get("/v1/me", token=newer)).status == 401
    assert (await call.ask("DELETE", "/v1/access/ann")).status == 404


async def test_health_needs_no_token_and_tells_nothing_of_use(node: FakeNode, call: Caller) -> None:
    answer = await call.get("/v1/health", token=None)
    assert (answer.status, answer.body) == (200, {"ok": True, "takes_work": True})
    assert (await call.ask("HEAD", "/v1/health", token=None)).status == 200


@pytest.mark.parametrize(("host", "status"), [
    ("evil.example", 400), ("127.0.0.1.evil.example:80", 400), ("", 400), ("[::1", 400),
    ("localhost:9", 200), ("127.0.0.1", 200), ("[::1]:9", 200),
])  # fmt: skip
async def test_a_rebound_host_name_is_refused(node: FakeNode, call: Caller, host: str, status: int) -> None:
    answer = await call.get("/v1/health", token=None, headers={"Host": host})
    assert answer.status == status
    assert "Access-Control-Allow-Origin" not in answer.headers


async def test_a_taken_port_is_an_error_of_its_own(node: FakeNode, call: Caller) -> None:
    with pytest.raises(OSError):
        await HttpServer(node, Address("127.0.0.1", call.port), TOKEN).start()


async def test_what_is_not_served_is_an_error_in_json(node: FakeNode, call: Caller) -> None:
    assert (await call.get("/v1/nothing")).status == 404
    answer = await call.ask("DELETE", "/v1/status")
    assert (answer.status, answer.body["field"], answer.headers["Allow"]) == (405, None, "GET")
    answer = await call.get("/v1/status?colour=red")
    assert (answer.status, answer.body["field"]) == (400, "colour")


# --- the merged views ---------------------------------------------------------------------------------------


async def test_a_dead_peer_is_named_and_its_partitions_count_as_waiting(node: FakeNode, call: Caller) -> None:
    node.peers = {"n2": "127.0.0.1:9", "n3": "127.0.0.1:10"}
    report = node.local_status()
    peer = {
        **{name: getattr(report, name) for name in report.__struct_fields__},
        "node": "n2", "partitions": [{"partition": 1, "position": 0, "frontier": 0, "running": 1}],
    }  # fmt: skip
    node.answers["n2"] = lambda method, path: peer
    node.reports = {0: settled(0, 0)}
    await call.post("/v1/tasks", {"tasks": [TASK] * 9})
    ends = node.log.ends()
    node.reports = {0: settled(0, ends[0])}
    body = (await call.get("/v1/status")).body
    assert body["unreachable"] == ["n3"]
    assert body["tasks"] == {
        "waiting": ends[1] + ends[2], "delayed": 0, "running": 0, "suspect": 0, "executed": 0, "dead": 0,
        "cancelled": 0,
    }  # fmt: skip
    assert [row["owner"] for row in body["partitions"]] == ["n1", "n2", None]
    assert body["idle"] is False
    nodes = (await call.get("/v1/nodes")).body
    assert [(row["node"], row["up"]) for row in nodes["nodes"] if "up" in row] == [
        ("n1", True),
        ("n3", False),
    ]


async def test_a_node_whose_clock_is_an_hour_off_is_named(node: FakeNode, call: Caller) -> None:
    now_ms = time.time_ns() // 1_000_000
    report = msgspec.to_builtins(node.local_status()) | {"partitions": []}
    for name, ahead_ms in (("n2", 0), ("n3", 3_600_000), ("n4", 0)):
        node.peers[name] = "127.0.0.1:9"
        said = report | {"node": name, "clock_ms": now_ms + ahead_ms}
        node.answers[name] = lambda method, path, said=said: said
    for path in ("/v1/status", "/v1/nodes"):
        rows = (await call.get(path)).body["nodes"]
        assert [row["node"] for row in rows if "its clock is" in str(row["notes"])] == ["n3"]
    needs = (await call.get("/v1/attention")).body["needs"]
    assert sum("Node n3: its clock is 3" in need["title"] for need in needs) == 1


async def test_idle_is_said_when_all_is_settled_and_everybody_is_heard(node: FakeNode, call: Caller) -> None:
    assert (await call.get("/v1/status")).body["idle"] is True
    await call.post("/v1/tasks", TASK)
    assert (await call.get("/v1/status")).body["idle"] is True, "the fake says that it was settled"
    node.reports = {p: settled(p, end, suspect=1) for p, end in node.log.ends().items()}
    assert (await call.get("/v1/status")).body["idle"] is True, "suspects may remain"
    for count in ("waiting", "delayed", "running"):
        node.reports = {p: settled(p, end, **{count: 1}) for p, end in node.log.ends().items()}
        assert (await call.get("/v1/status")).body["idle"] is False
    node.reports = None
    node.quorum = False
    body = (await call.get("/v1/status")).body
    assert (body["idle"], body["fresh"]) == (False, False)


async def test_a_task_submitted_while_the_reports_are_gathered_is_not_missed(
    node: FakeNode, call: Caller
) -> None:
    await call.post("/v1/tasks", TASK)
    batch = node.log.find(1)[0].batch
    node.before_report = lambda: node.log.append([batch])
    body = (await call.get("/v1/status")).body
    assert (body["tasks"]["waiting"], body["idle"]) == (1, False)


async def test_a_revived_task_that_no_partition_has_yet_is_waiting(node: FakeNode, call: Caller) -> None:
    await call.post("/v1/tasks", TASK)
    node.apply(Cancel(one(1), "ana"))
    assert (await call.get("/v1/status")).body["idle"] is True
    await call.post("/v1/tasks/1/retry")
    body = (await call.get("/v1/status")).body
    assert (body["tasks"]["waiting"], body["idle"]) == (1, False), "it is parked, on its way into the log"


async def test_a_report_from_before_a_ruling_does_not_count_as_quiet(node: FakeNode, call: Caller) -> None:
    node.peers = {"n2": "127.0.0.1:9"}
    behind = node.local_status()
    fields = {name: getattr(behind, name) for name in behind.__struct_fields__}
    node.answers["n2"] = lambda method, path: {**fields, "node": "n2"}
    node.reports = {}
    assert (await call.get("/v1/status")).body["idle"] is True
    node.apply(AllocateIds(1))
    assert (await call.get("/v1/status")).body["idle"] is False


# --- one task -----------------------------------------------------------------------------------------------


async def test_why_tells_what_each_node_does_with_the_task_now(node: FakeNode, call: Caller) -> None:
    node.peers = {"n2": "127.0.0.1:9"}
    node.does[1] = "Node n1 has no handler for it."
    node.answers["n2"] = lambda method, path: {"now": "Node n2 looks at it."}
    await call.post("/v1/tasks", TASK)
    story = (await call.get("/v1/tasks/1/why")).body["story"]
    assert story[-2:] == ["Node n1 has no handler for it.", "Node n2 looks at it."]


async def test_why_leaves_out_a_long_body_and_result_if_it_is_asked_to(node: FakeNode, call: Caller) -> None:
    await call.post("/v1/tasks", TASK | {"body": {"pdf": "x" * 9000}})
    fence = node.settle(node.join(), one(1), Result.DONE)
    node.records.add_attempts([attempt(one(1), fence=fence, results=(b'"%b"' % ("ü" * 3000).encode(),))])
    whole = (await call.get("/v1/tasks/1/why")).body
    assert (whole["body"], whole["attempts"][0]["result"]) == ({"pdf": "x" * 9000}, "ü" * 3000)
    assert (await call.get("/v1/tasks/1/why?value_bytes=10000")).body == whole
    short = (await call.get("/v1/tasks/1/why?value_bytes=5000")).body
    (row,) = short["attempts"]
    assert (short["body"], row["result"], short["story"]) == (None, None, whole["story"])
    assert row["result_left_out"] == {"bytes": 6002, "start": '"' + "ü" * 1998 + "…"}
    assert (short["body_left_out"]["bytes"] > 9000, short["body_left_out"]["start"][:6]) == (True, '{"pdf"')


async def test_the_handler_of_a_task_is_known_after_its_message_is_gone(node: FakeNode, call: Caller) -> None:
    """``results(charge)`` must not take a task of another handler for one whose result is lost."""
    node.apply(AllocateIds(20))
    fence = node.settle(node.join(), one(6), Result.DONE)
    node.records.add_attempts([attempt(one(6), fence=fence)])
    body = (await call.get("/v1/tasks/6")).body
    assert (body["state"], body["handler"], body["body"]) == ("executed", "shop.charge", None)


async def test_a_task_is_seen_with_the_history_of_every_node_that_answers(
    node: FakeNode, call: Caller
) -> None:
    node.peers = {"n2": "127.0.0.1:9", "n3": "127.0.0.1:10"}
    node.answers["n2"] = lambda method, path: {
        "attempts": [
            {
                "ids": [[[1, 1]], []], "queue": "default", "handler": "shop.charge", "node": "n2", "fence": 3,
                "attempt": 1, "claimed_ms": NOW_MS, "started_ms": NOW_MS, "ended_ms": NOW_MS + 1, "ending": 2,
                "error": "ValueError: no",
            }
        ],
        "events": [],
    }  # fmt: skip
    await call.post("/v1/tasks", TASK)
    session = node.join("n1")
    fence = node.settle(session, one(1), Result.DONE)
    node.records.add_attempts([attempt(one(1), fence=fence, attempt=2, results=(b'{"paid":5}',))])
    body = (await call.get("/v1/tasks/1")).body
    assert (body["state"], body["handler"], body["body"]) == ("executed", "shop.charge", {"order_id": 1})
    assert [(a["node"], a["ending"], a["result"]) for a in body["attempts"]] == [
        ("n2", "retry", None),
        ("n1", "done", {"paid": 5}),
    ]
    assert body["unreachable"] == ["n3"]
    story = (await call.get("/v1/tasks/1/why")).body["story"]
    assert any("Node n2 claimed it" in sentence for sentence in story)
    assert story[-1] == "No answer came from n3, so what only n3 knew is missing here."


@pytest.mark.parametrize("path", ["/v1/tasks/{}", "/v1/tasks/{}/why", "/v1/tasks/{}/result"])
async def test_an_id_that_nobody_knows_is_404_and_a_malformed_one_400(
    node: FakeNode, call: Caller, path: str
) -> None:
    node.apply(AllocateIds(10))
    for unknown in ("5", "999", "k" + "0" * 32):
        assert (await call.get(path.format(unknown))).status == 404
    for malformed in ("x", "0", "-1", "k00", "9" * 40):
        answer = await call.get(path.format(malformed))
        assert (answer.status, answer.body["field"]) == (400, "id")


async def test_a_result_says_if_its_task_cannot_start_because_all_nodes_stop(
    node: FakeNode, call: Caller
) -> None:
    async def unserved() -> list[bool]:
        return [(await call.get(f"/v1/tasks/{id}/result")).body.get("unserved", False) for id in (1, 2)]

    await call.post("/v1/tasks", {"tasks": [TASK, TASK]})
    node.claim(node.join("n2"), one(1))
    assert await unserved() == [False, False]
    node.apply(Join("n2", 1, 4000, consumes=False, speaks=node.ledger.version))
    assert await unserved() == [False, True]


async def test_a_result_is_fetched_from_the_node_that_ran_the_task(node: FakeNode, call: Caller) -> None:
    other = {
        "ids": [[[1, 1]], []], "queue": "q", "handler": "h", "node": "n2", "fence": 3, "attempt": 1,
        "claimed_ms": 1, "started_ms": 1, "ended_ms": 2, "ending": 1, "results": ["eyJwYWlkIjo1fQ=="],
    }  # fmt: skip
    node.peers = {"n2": "127.0.0.1:9"}
    await call.post("/v1/tasks", TASK)
    body = (await call.get("/v1/tasks/1/result?wait_ms=10")).body
    assert (body["state"], body["done"], body["known"]) == ("waiting", False, False)
    node.settle(node.join("n2"), one(1), Result.DONE)
    node.answers["n2"] = lambda method, path: {"attempts": [other], "events": []}
    body = (await call.get("/v1/tasks/1/result")).body
    assert (body["state"], body["known"], body["result"]) == ("executed", True, {"paid": 5})
    del node.answers["n2"]
    body = (await call.get("/v1/tasks/1/result")).body
    assert (body["state"], body["done"], body["known"], body["unreachable"]) == (
        "executed",
        True,
        False,
        ["n2"],
    )
    answer = await call.get("/v1/tasks/1/result?wait_ms=-1")
    assert (answer.status, answer.body["field"]) == (400, "wait_ms")


async def test_a_result_that_was_lost_or_could_not_be_kept_is_not_known(node: FakeNode, call: Caller) -> None:
    await call.post("/v1/tasks", {"tasks": [TASK, TASK]})
    session = node.join()
    node.settle(session, one(1), Result.DOUBT)
    node.apply(Rule(one(1), Verdict.EXECUTED, "check", "the check found its effect"))
    body = (await call.get("/v1/tasks/1/result")).body
    assert (body["state"], body["known"]) == ("executed", False)
    assert "settled by evidence" in body["note"]
    assert "Found(result)" in body["note"]
    node.log.keep_results([TaskResult(1, "shop.charge", b'"paid"')])
    body = (await call.get("/v1/tasks/1/result")).body
    assert (body["known"], body["result"]) == (True, "paid")
    fence = node.settle(session, one(2), Result.DONE)
    error = "the result was dropped: it has no JSON form"
    ended = Attempt(one(2), "default", "shop.charge", "n2", fence, 1, 1, 1, 2, Ending.DONE, None, error)
    node.records.add_attempts([ended])
    body = (await call.get("/v1/tasks/2/result")).body
    assert (body["known"], body["note"]) == (False, f"it took effect, and {error}")


# --- finding ------------------------------------------------------------------------------------------------


async def test_tasks_are_found_by_state(node: FakeNode, call: Caller) -> None:
    await call.post("/v1/tasks", {"tasks": [TASK] * 6})
    session = node.join()
    node.claim(session, one(1))
    node.settle(session, one(2), Result.DOUBT)
    fence = node.settle(session, one(3), Result.DONE)
    node.records.add_attempts([attempt(one(3), fence=fence)])
    node.settle(session, one(4), Result.RETRY, delay_ms=60_000)
    expected = {"waiting": ["5", "6"], "running": ["1"], "suspect": ["2"], "executed": ["3"], "delayed": ["4"],
                "dead": [], "cancelled": []}  # fmt: skip
    for state, ids in expected.items():
        body = (await call.get(f"/v1/tasks?state={state}")).body
        assert (sorted(row["id"] for row in body["tasks"]), body["next"]) == (ids, None)
    assert (await call.get("/v1/tasks?state=waiting&queue=mail")).body["tasks"] == []


async def test_delayed_tasks_are_listed_in_due_order_a_page_at_a_time(node: FakeNode, call: Caller) -> None:
    dues = [(datetime.now(UTC) + timedelta(days=days)).isoformat() for days in (3, 1, 2)]
    await call.post("/v1/tasks", {"tasks": [TASK | {"due": due} for due in dues]})
    for number in (1, 2, 3):
        (place,) = node.log.find(number)
        waits = Deferral(place.partition, place.offset, place.batch.due_ms, RUN, place.batch)
        node.log.delays.defer([waits])
    first = (await call.get("/v1/tasks?state=delayed&limit=2")).body
    rest = (await call.get(f"/v1/tasks?state=delayed&limit=2&after={first['next']}")).body
    assert [row["id"] for row in first["tasks"] + rest["tasks"]] == ["2", "3", "1"]


@pytest.mark.parametrize("reads_before", [1, 2, 3])
async def test_a_task_that_moves_to_the_store_while_it_is_listed_is_listed_once(
    node: FakeNode, call: Caller, reads_before: int
) -> None:
    await call.post("/v1/tasks", TASK | {"due": (datetime.now(UTC) + timedelta(days=1)).isoformat()})
    (place,) = node.log.find(1)
    reads = []

    async def with_log(work):
        if len(reads) == reads_before:
            node.log.delays.defer(
                [Deferral(place.partition, place.offset, place.batch.due_ms, RUN, place.batch)]
            )
        reads.append(work)
        return work(node.log)

    node.with_log = with_log
    assert [row["id"] for row in (await call.get("/v1/tasks?state=delayed")).body["tasks"]] == ["1"]
    assert len(reads) > reads_before


@pytest.mark.parametrize("reads_before", [1, 2, 3])
async def test_a_task_that_comes_while_a_list_is_made_pushes_no_other_out_of_it(
    node: FakeNode, call: Caller, reads_before: int
) -> None:
    later = TASK | {"due": (datetime.now(UTC) + timedelta(days=1)).isoformat()}
    await call.post("/v1/tasks", later)
    reads = []

    async def with_log(work):
        reads.append(work)
        if len(reads) == reads_before + 1:
            await call.post("/v1/tasks", later)
            (place,) = node.log.find(2)
            node.log.delays.defer(
                [Deferral(place.partition, place.offset, place.batch.due_ms, RUN, place.batch)]
            )
        return work(node.log)

    node.with_log = with_log
    listed, after = [], ""
    while after is not None:
        page = (await call.get(f"/v1/tasks?state=delayed&limit=1&after={after}")).body
        listed += [row["id"] for row in page["tasks"]]
        after = page["next"]
    assert "1" in listed
    assert len(reads) > reads_before


async def test_a_retry_that_an_outage_has_put_off_is_shown_with_its_new_time(
    node: FakeNode, call: Caller
) -> None:
    await call.post("/v1/tasks", TASK)
    node.settle(node.join(), one(1), Result.RETRY, delay_ms=3_600_000)
    # The ledger's clock has stood still for so long that the time in the store has passed.
    (place,) = node.log.find(1)
    passed_ms = int(time.time() - 600) * 1000
    node.log.delays.defer([Deferral(place.partition, place.offset, passed_ms, RUN, place.batch)])
    earliest = datetime.now(UTC) + timedelta(minutes=59)
    (row,) = (await call.get("/v1/tasks?state=delayed")).body["tasks"]
    assert datetime.fromisoformat(row["due"]) > earliest
    assert datetime.fromisoformat((await call.get("/v1/tasks/1")).body["due"]) > earliest


async def test_a_task_that_waits_for_a_failed_one_is_blocked_and_says_so(
    node: FakeNode, call: Caller
) -> None:
    await call.post("/v1/tasks", {"tasks": [TASK] * 3})
    await call.post("/v1/tasks", {"tasks": [TASK | {"after": ["1-2"]}, TASK | {"after": ["3"]}]})
    node.settle(node.join(), one(1), Result.DONE)
    await call.post("/v1/tasks/2/cancel", {})
    rows = (await call.get("/v1/tasks?state=blocked")).body["tasks"]
    assert [(row["id"], row["error"]) for row in rows] == [
        ("4", "task 2, which comes before it, is cancelled")
    ]
    story = (await call.get("/v1/tasks/4/why")).body["story"]
    assert "It was to start when 1-2 are executed." in story
    assert story[-1] == (
        "It is blocked: task 2 is cancelled (1 of the 2 tasks before it are executed). "
        "It goes on after `oncekeeper task retry 2`; or cancel it."
    )
    waits = (await call.get("/v1/tasks/5/why")).body["story"]
    assert waits[-1] == "It waits for task 3, which is waiting."
    tree = (await call.get("/v1/tasks/4/tree")).body
    assert [(part["ids"], part["states"]) for part in tree["before"]] == [
        ("1-2", {"executed": 1, "cancelled": 1})
    ]
    assert (await call.get("/v1/tasks/77777/tree")).status == 404


async def test_the_row_of_a_blocked_task_calls_a_dead_letter_by_its_name(
    node: FakeNode, call: Caller
) -> None:
    await call.post("/v1/tasks", TASK)
    await call.post("/v1/tasks", TASK | {"after": ["1"]})
    node.settle(node.join(), one(1), Result.DEAD)
    (row,) = (await call.get("/v1/tasks?state=blocked")).body["tasks"]
    assert row["error"] == "task 1, which comes before it, is a dead letter"


async def test_why_advises_no_retry_of_an_expired_task(node: FakeNode, call: Caller) -> None:
    await call.post("/v1/tasks", TASK)
    for before in "12":
        await call.post("/v1/tasks", TASK | {"after": [before]})
    node.apply(Cancel(one(1), EXPIRED))
    for task in "23":
        said = (await call.get(f"/v1/tasks/{task}/why")).body["story"][-1]
        assert "is blocked: task 1 has expired. A retry would expire, too" in said


async def test_why_names_the_task_that_a_whole_chain_waits_for(node: FakeNode, call: Caller) -> None:
    await call.post("/v1/tasks", TASK)
    for before in "123":
        await call.post("/v1/tasks", TASK | {"after": [before]})
    assert (await call.get("/v1/tasks/4/why")).body["story"][-1] == (
        "It waits for task 3, which is waiting. The chain waits for task 1, which is waiting."
    )
    await call.post("/v1/tasks/2/cancel", {})
    assert (await call.get("/v1/tasks/4/why")).body["story"][-1] == (
        "It waits for task 3. The chain is blocked: task 2 is cancelled. "
        "It goes on after `oncekeeper task retry 2`."
    )


@pytest.mark.parametrize(("path", "body", "said"), [
    ("/v1/tasks?limit=5000", None, "limit: must be a whole number from 1 to 1000, not '5000'"),
    ("/v1/tasks?limit=1&limit=2", None, "limit: was given more than once"),
    ("/v1/tasks?state=lost", None, "state: must be one of blocked, cancelled, dead, delayed, executed, "
     "in-doubt, paused, retrying, running, suspect, waiting, not 'lost'"),
    ("/v1/tasks?colour=red", None, "colour: unknown parameter; this path takes: after, arguments, cause, "
     "due_before, error, handler, key, limit, local, queue, since, state, text, uncopied, until"),
    ("/v1/tasks/1/cancel", {"by": "\u202eann"}, "by: must have at most 200 printable characters"),
    ("/v1/tasks/1/cancel", {"by": 5}, "by: expected str, got int"),
    ("/v1/tasks/1/reschedule", {}, "due: missing"),
])  # fmt: skip
async def test_an_error_says_the_rule_in_words(
    node: FakeNode, call: Caller, path: str, body: dict[str, Any] | None, said: str
) -> None:
    answer = await (call.get(path) if body is None else call.post(path, body))
    assert (answer.status, answer.body["error"]) == (400, said)


@pytest.mark.parametrize(
    ("path", "body", "field", "count"),
    [
        ("/v1/tasks?state=executed", None, "tasks", 1),
        ("/v1/tasks?state=running", None, "tasks", 0),
        ("/v1/tasks/states", {"ids": ["1"]}, "states", 1),
    ],
)
async def test_a_node_that_lags_shows_no_task_as_running_that_another_has_shown_as_executed(
    node: FakeNode, call: Caller, path: str, body: Any, field: str, count: int
) -> None:
    assert (await call.post("/v1/tasks", TASK)).body["ids"] == ["1"]
    session = node.join()
    fence = node.claim(session, one(1))
    node.records.add_attempts([attempt(one(1), fence=fence)])

    async def catch_up(timeout_ms: int) -> None:
        node.apply(Settle(session, (Settlement(fence, one(1), Result.DONE),)))

    node.barrier = catch_up  # type: ignore[method-assign]
    found = (await (call.get(path) if body is None else call.post(path, body))).body[field]
    assert len(found) == count
    assert "running" not in found


async def test_history_pages_over_all_nodes_give_every_task_once(
    node: FakeNode, call: Caller, tmp_path: Path
) -> None:
    other = FakeNode(tmp_path, "n2", node.ledger)
    node.apply(AllocateIds(20))
    node.settle(node.join(), Ids(((1, 20),)), Result.DONE)
    node.records.add_attempts(
        [attempt(one(6), ended_ms=NOW_MS), attempt(Ids(((1, 5),)), ended_ms=NOW_MS + 9)]
    )
    other.records.add_attempts([attempt(Ids(((11, 4),)), node="n2", ended_ms=NOW_MS + 5)])
    server = HttpServer(other, Address("127.0.0.1", 0), TOKEN)
    client = PeerClient({"n2": f"127.0.0.1:{await server.start()}"}, TOKEN)
    node.peers = {"n2": "by the client's own address"}
    node.ask_peer = client.ask  # type: ignore[method-assign]
    seen: list[str] = []
    after: str | None = ""
    while after is not None and len(seen) < 50:
        body = (await call.get(f"/v1/tasks?state=executed&limit=3&after={after}")).body
        seen += [row["id"] for row in body["tasks"]]
        after = body["next"]
    await client.close()
    await server.stop()
    other.records.close()
    assert seen == ["1", "2", "3", "4", "5", "11", "12", "13", "14", "6"]


@pytest.mark.parametrize(("query", "field"), [
    ("state=lost", "state"), ("limit=0", "limit"), ("limit=x", "limit"), ("since=yesterday", "since"),
    ("after=zzz", "after"), ("state=waiting&after=zzz", "after"), ("state=suspect&after=zzz", "after"),
    ("state=dead&after=zzz", "after"), ("after=n1:zzz", "after"), ("local=2", "local"),
])  # fmt: skip
async def test_a_bad_search_is_named(node: FakeNode, call: Caller, query: str, field: str) -> None:
    answer = await call.get(f"/v1/tasks?{query}")
    assert (answer.status, answer.body["field"]) == (400, field)
