"""Submitting over the HTTP API: what is stored, and which input is refused."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any

import pytest
from msgspec.structs import replace

from oncekeeper.connection.discovery import role_token
from oncekeeper.dedup.first_submits import FIRSTS_SINCE
from oncekeeper.dedup.ids import id_text, ids_of, keyed_id, parse_id
from oncekeeper.log.children import children_of
from oncekeeper.log.fingerprints import ANY_ARGUMENTS, accepts_any_arguments, fingerprint_of, has_own_number
from oncekeeper.log.port import ParkedTask, UnknownAppend, Unsent
from oncekeeper.message.wire import WireMessage
from oncekeeper.node.http.requests import BODY_BYTES_MAX, PLAIN_BYTES_MAX
from oncekeeper.node.http.submit import TASKS_MAX
from oncekeeper.raft.ledger.commands import Cancel, Claim, RaiseVersion, Result, Settle, Settlement
from tests.support.http_node import TOKEN, Caller, FakeNode, handler, one

TASK = {"handler": "shop.charge", "body": {"order_id": 1}}


async def test_a_task_is_stored_under_an_allocated_id_before_the_answer(node: FakeNode, call: Caller) -> None:
    answer = await call.post("/v1/tasks", TASK)
    assert (answer.status, answer.body) == (200, {"ids": ["1"], "duplicates": 0})
    (place,) = node.log.find(1)
    assert place.batch.bodies == (b'{"order_id": 1}',)
    assert place.batch.submitted_ms > 0
    assert place.batch.submitted_by.startswith("HTTP from 127.0.0.1")


async def test_a_worker_is_asked_only_about_bodies_that_the_node_cannot_accept(
    node: FakeNode, call: Caller
) -> None:
    node.handlers = {"shop.charge": replace(handler("shop.charge"), plain_types='[["order_id","int",true]]')}
    node.wrong_body = 0, "order_id: missing"
    wrong = TASK | {"body": {}}
    requests = TASK, {"tasks": [TASK, TASK]}, wrong, {"tasks": [wrong, TASK]}
    assert [(await call.post("/v1/tasks", each)).status for each in requests] == [200, 200, 400, 400]
    assert [len(bodies) for _, bodies in node.validated] == [1, 2]


async def test_many_tasks_of_a_kind_rest_as_one_batch(node: FakeNode, call: Caller) -> None:
    answer = await call.post("/v1/tasks", {"tasks": [TASK] * 100})
    assert answer.body["ids"] == [str(number) for number in range(1, 101)]
    lines = b"\n".join([b'{"handler":"shop.charge","body":{}}'] * 3) + b"\n\n"
    ndjson = {"Content-Type": "application/x-ndjson"}
    answer = await call.ask("POST", "/v1/tasks", data=lines, headers=ndjson)
    assert answer.body["ids"] == ["101", "102", "103"]
    assert sum(node.log.ends().values()) == 103
    assert len(node.log.find(50)) == 1


async def test_a_key_submitted_again_is_one_task(node: FakeNode, call: Caller) -> None:
    task_id = keyed_id("default", "order-1")
    keyed = TASK | {"key": "order-1"}
    answer = await call.post("/v1/tasks", {"tasks": [keyed, keyed]})
    assert answer.body == {"ids": [id_text(task_id)] * 2, "duplicates": 1}
    answer = await call.post("/v1/tasks", keyed)
    assert answer.body["duplicates"] == 1
    other = keyed | {"body": {"order_id": 2}}
    for body in (other, {"tasks": [keyed, other]}):
        answer = await call.post("/v1/tasks", body)
        assert (answer.status, answer.body["field"]) == (409, "key")
    node.settle(node.join(), one(task_id), Result.DONE)
    answer = await call.post("/v1/tasks", other)
    assert answer.status == 409
    places = len(node.log.find(task_id))
    answer = await call.post("/v1/tasks", keyed)
    assert answer.body == {"ids": [id_text(task_id)], "duplicates": 1}
    assert len(node.log.find(task_id)) == places, "what is executed needs no second place in the log"


@pytest.mark.parametrize("task_id", ["2", "k" + "7" * 32])
@pytest.mark.parametrize("state", ["waiting", "executed", "parked"])
async def test_an_id_takes_the_same_task_again_and_no_other(
    node: FakeNode, call: Caller, task_id: str, state: str
) -> None:
    node.handlers = {name: handler(name) for name in ("shop.charge", "shop.refund")}
    await call.post("/v1/ids", {"count": 3})
    first = TASK | {"id": task_id, "body": {"card": "secret", "n": 1}}
    if state == "parked":
        node.log.park([ParkedTask("dead", parse_id(task_id), json.dumps(first).encode(), "it failed", 1)])
    else:
        await call.post("/v1/tasks", first)
    if state == "executed":
        node.settle(node.join(), one(parse_id(task_id)), Result.DONE)
    ends = node.log.ends()
    for other in (TASK | {"id": task_id}, first | {"handler": "shop.refund"}):
        for body, place in ((other, "id"), ({"tasks": [TASK | {"id": "1"}, other]}, "tasks[1].id")):
            answer = await call.post("/v1/tasks", body)
            assert (answer.status, answer.body["field"], node.log.ends()) == (409, "id", ends)
            assert answer.body["error"].startswith(f"{place} {task_id}: nothing was stored")
            assert "secret" not in answer.body["error"]
    answer = await call.post("/v1/tasks", first | {"body": {"n": 1, "card": "secret"}})
    assert answer.body == {"ids": [task_id], "duplicates": 1}


@pytest.mark.parametrize("has_fingerprint", [True, False])
async def test_a_repeat_whose_task_has_left_the_log_is_a_duplicate_and_is_dropped_only_with_proof(
    node: FakeNode, call: Caller, has_fingerprint: bool
) -> None:
    await call.post("/v1/ids", {"count": 1})
    first = TASK | {"id": "1"}
    await call.post("/v1/tasks", first)
    session = node.join()
    while node.ledger.version < FIRSTS_SINCE:
        node.apply(RaiseVersion(node.ledger.version + 1, tuple(node.ledger.sessions)))
    fingerprints = (fingerprint_of(node.log.find(1)[0].batch),) if has_fingerprint else ()
    (answer,) = node.apply(Claim(session, one(1), fingerprints=fingerprints))
    node.apply(Settle(session, (Settlement(answer.spans[0].fence, one(1), Result.DONE),)))
    node.log.commit(node.log.ends())
    assert node.log.retain(0, 2**60) == 1
    assert (await call.post("/v1/tasks", first)).body == {"ids": ["1"], "duplicates": 1}
    assert len(node.log.find(1)) == (0 if has_fingerprint else 1), "its reader makes a dead letter of it"
    other = await call.post("/v1/tasks", first | {"body": {}})
    assert (other.status, other.body["field"]) == (409, "id")


@pytest.mark.parametrize(("fields", "is_given"), [
    ({}, False),
    ({"id": "1"}, True),
    ({"id": "1", "submitted": "2030-01-01T00:00:00Z"}, True),
    ({"id": "1", "submitted_by": "x" * 1000, "priority": 3}, True),
    ({"id": "1", "submitted": "2030-01-01T00:00:00Z", "submitted_by": "web1:17 shop"}, False),
])  # fmt: skip
async def test_the_log_tells_whether_another_program_has_named_a_number(
    node: FakeNode, call: Caller, fields: dict[str, Any], is_given: bool
) -> None:
    await call.post("/v1/ids", {"count": 1})
    (text,) = (await call.post("/v1/tasks", TASK | fields)).body["ids"]
    assert has_own_number(node.log.find(int(text))[0].batch) is not is_given


async def test_a_node_that_names_the_submitter_keeps_that_it_accepts_any_arguments(
    node: FakeNode, call: Caller
) -> None:
    task = TASK | {"key": "cart", "submitted_by": "web1:17 shop" + ANY_ARGUMENTS}
    (text,) = (await call.post("/v1/tasks", task, token=role_token(TOKEN, "submit"))).body["ids"]
    assert accepts_any_arguments(node.log.find(parse_id(text))[0].batch)
    assert "\t" not in (await call.get(f"/v1/tasks/{text}")).body["submitted_by"]


async def test_two_different_tasks_of_a_request_cannot_share_an_id(node: FakeNode, call: Caller) -> None:
    await call.post("/v1/ids", {"count": 1})
    answer = await call.post("/v1/tasks", {"tasks": [TASK | {"id": "1"}, TASK | {"id": "1", "body": {}}]})
    assert (answer.status, answer.body["field"], sum(node.log.ends().values())) == (409, "id", 0)


TWICE = b'{"handler": "shop.charge", "body": {"order": {"amount": 1, "amount": 100}}}'


@pytest.mark.parametrize(("path", "raw", "field"), [
    ("/v1/tasks", TWICE, "body"),
    ("/v1/tasks", b'{"tasks": [%b]}' % TWICE, "tasks[0].body"),
    ("/v1/tasks", b'{"key": "a", "handler": "shop.charge", "body": {}, "key": "b"}', "message"),
    ("/v1/tasks", b'{"tasks": [{}], "tasks": [{"handler": "shop.charge", "body": {}}]}', "tasks"),
    ("/v1/ids", b'{"count": 1, "count": 2}', "body"),
])  # fmt: skip
async def test_an_object_that_says_two_things_is_refused(
    node: FakeNode, call: Caller, path: str, raw: bytes, field: str
) -> None:
    answer = await call.ask("POST", path, data=raw, headers={"Content-Type": "application/json"})
    assert (answer.status, answer.body["field"], sum(node.log.ends().values())) == (400, field, 0)
    assert "stands twice, with different values" in answer.body["error"]


async def test_a_task_that_names_no_queue_goes_to_its_handlers_own(node: FakeNode, call: Caller) -> None:
    node.handlers = {"shop.charge": handler("shop.charge", queue="mail")}
    answer = await call.post("/v1/tasks", {"tasks": [TASK, TASK | {"key": "k"}, TASK | {"queue": "other"}]})
    assert answer.body["ids"][1] == id_text(keyed_id("mail", "k"))
    queues = [node.log.find(parse_id(text))[0].batch.queue for text in answer.body["ids"]]
    assert queues == ["mail", "mail", "other"]
    wrong = TASK | {"key": "k", "id": id_text(keyed_id("default", "k"))}
    assert (await call.post("/v1/tasks", wrong)).body["field"] == "id"


@pytest.mark.parametrize(("task", "field", "rule"), [
    ({"body": {}}, "handler", "missing"),
    ({"handler": "shop.charge"}, "body", "missing"),
    (TASK | {"body": [1]}, "body", "must be a JSON object"),
    (TASK | {"handler": "shop.chrage"}, "handler", "the application has: shop.charge"),
    (TASK | {"ttr_ms": -1}, "ttr_ms", "from 0"),
    (TASK | {"ttr_ms": "1"}, "ttr_ms", "expected int"),
    (TASK | {"key": ""}, "key", "1 to"),
    (TASK | {"key": "x" * 600}, "key", "1 to"),
    (TASK | {"id": "99999"}, "id", "outside every allocated range"),
    (TASK | {"id": "0"}, "id", "from 1"),
    (TASK | {"id": "k12"}, "id", "hexadecimal"),
    (TASK | {"attempt": 2}, "attempt", "must be 1"),
    (TASK | {"queue": "a b"}, "queue", "must match"),
    (TASK | {"due": "tomorrow"}, "due", "ISO 8601"),
    (TASK | {"traceparent": "x"}, "traceparent", "W3C"),
    (TASK | {"v": 6}, "v", "understands 1"),
    (TASK | {"after": ["99999"]}, "after", "99999 was never given out"),
    (TASK | {"after": ["k" + "1" * 32]}, "after", "is no task"),
    (TASK | {"if_fails": "run"}, "if_fails", "needs after"),
    (TASK | {"colour": "red"}, "colour", "unknown field"),
    (TASK | {"body": {"blob": "x" * (16 << 20)}}, "body", "pass a reference"),
    (TASK | {"submitted_by": "x" * 2_000_000}, "submitted_by", "the most for all fields except body is 1048576"),
    (TASK | {"after": ["1"] * 300_000}, "after", "the most for all fields except body"),
])  # fmt: skip
@pytest.mark.parametrize("bulk", [False, True])
async def test_bad_input_names_the_field_and_the_rule_and_stores_nothing(
    node: FakeNode, call: Caller, task: dict[str, Any], field: str, rule: str, bulk: bool
) -> None:
    answer = await call.post("/v1/tasks", {"tasks": [TASK, task]} if bulk else task)
    assert (answer.status, answer.body["field"]) == (400, f"tasks[1].{field}" if bulk else field)
    assert rule in answer.body["error"]
    assert sum(node.log.ends().values()) == 0


async def test_tasks_of_one_request_cannot_wait_for_each_other(node: FakeNode, call: Caller) -> None:
    await call.post("/v1/ids", {"count": 3})
    chain = [TASK | {"id": "1"}, TASK | {"id": "2", "after": ["1"]}, TASK | {"id": "3", "after": ["1-2"]}]
    circle = [TASK | {"id": "1", "after": ["2-3"]}, *chain[1:]]
    for wrong, field in ((circle, "tasks[0].after"), (chain[::-1], "tasks[1].after")):
        answer = await call.post("/v1/tasks", {"tasks": wrong})
        assert (answer.status, answer.body["field"]) == (400, field)
        assert "does not come before this task in the request" in answer.body["error"]
        assert sum(node.log.ends().values()) == 0
    assert (await call.post("/v1/tasks", {"tasks": chain})).body["ids"] == ["1", "2", "3"]


@pytest.mark.parametrize(("raw", "field"), [
    (b"", "body"), (b"[]", "body"), (b"{", "body"), (b"\xff\xfe", "body"),
    (b'{"tasks":[]}', "tasks"), (b'{"tasks":1}', "body"), (b'{"tasks":[],"by":1}', "by"),
])  # fmt: skip
async def test_what_is_no_submission_is_refused(node: FakeNode, call: Caller, raw: bytes, field: str) -> None:
    json_type = {"Content-Type": "application/json"}
    answer = await call.ask("POST", "/v1/tasks", data=raw, headers=json_type)
    assert (answer.status, answer.body["field"]) == (400, field)


ONE = '{"handler": "shop.charge", "body": {"n": 1}}\n'


@pytest.mark.parametrize(("kind", "raw", "cause"), [
    ("json", (ONE * 2).encode(), "line 2, column 1: extra data: for a task in each line, send Content-Type"),
    ("json", ONE.encode("utf-16"), "must be UTF-8, and is UTF-16"),
    ("x-ndjson", ONE.encode("utf-16"), "must be UTF-8, and is UTF-16"),
    ("json", ONE.replace("1", "NaN").encode(), "JSON has no NaN"),
    ("json", ONE.replace('"', "'").encode(), "line 1, column 2: JSON needs straight double quotes"),
    ("x-ndjson", f"{ONE}// the rest".encode(), "tasks[1].message: column 1: JSON allows no comments"),
    ("x-ndjson", ONE.replace(", ", ",\n").encode(), "each task must be in one line"),
    ("x-ndjson", (ONE * 2).replace("\n", "\r").encode(), "in one line, with a line feed"),
])  # fmt: skip
async def test_a_file_that_is_no_json_is_refused_with_its_cause(
    node: FakeNode, call: Caller, kind: str, raw: bytes, cause: str
) -> None:
    answer = await call.ask("POST", "/v1/tasks", data=raw, headers={"Content-Type": f"application/{kind}"})
    assert (answer.status, sum(node.log.ends().values())) == (400, 0)
    assert cause in answer.body["error"]


async def test_a_body_that_does_not_fit_the_handler_is_named_by_its_place(
    node: FakeNode, call: Caller
) -> None:
    node.wrong_body = (1, "order_id: expected int, got str")
    answer = await call.post("/v1/tasks", {"tasks": [TASK, TASK]})
    assert (answer.status, answer.body["field"]) == (400, "tasks[1].body")
    assert "order_id: expected int" in answer.body["error"]


async def test_too_much_for_one_call_is_refused_unread(node: FakeNode, call: Caller) -> None:
    ndjson = {"Content-Type": "application/x-ndjson"}
    answer = await call.ask("POST", "/v1/tasks", data=b"1\n" * (TASKS_MAX + 1), headers=ndjson)
    assert (answer.status, answer.body["field"]) == (413, "tasks")
    answer = await call.ask("POST", "/v1/tasks", data=b" " * (BODY_BYTES_MAX + 1))
    assert (answer.status, answer.body["field"]) == (413, "body")


@pytest.mark.parametrize(
    ("kind", "head", "task"),
    [("application/x-ndjson", b"", b"{}\n"), ("application/json", b'{"tasks":[', b"{},")],
)
async def test_too_many_tasks_are_refused_before_the_request_has_ended(
    call: Caller, kind: str, head: bytes, task: bytes
) -> None:
    async def without_end() -> AsyncIterator[bytes]:
        yield head + task * 200_000
        await asyncio.Event().wait()

    answer = await call.ask("POST", "/v1/tasks", data=without_end(), headers={"Content-Type": kind})
    assert (answer.status, answer.body["field"]) == (413, "tasks")


async def test_as_many_tasks_as_allowed_are_taken_between_empty_lines(call: Caller) -> None:
    lines = b'{"handler":"shop.charge","body":{}}\r\n \n\n' * TASKS_MAX
    answer = await call.ask("POST", "/v1/tasks", data=lines, headers={"Content-Type": "application/x-ndjson"})
    assert len(answer.body["ids"]) == TASKS_MAX


@pytest.mark.parametrize("kind", ["application/json", "application/x-ndjson"])
async def test_a_file_with_a_byte_order_mark_is_taken(call: Caller, kind: str) -> None:
    saved = '{"handler":"shop.charge","body":{}}\r\n'.encode("utf-8-sig")
    answer = await call.ask("POST", "/v1/tasks", data=saved, headers={"Content-Type": kind})
    assert len(answer.body["ids"]) == 1


async def test_a_key_with_another_amount_is_refused_though_floats_would_be_equal(call: Caller) -> None:
    statuses = []
    for amount in (b"1.000000000000000001", b"1.0000000000000000010", b"1.000000000000000002"):
        task = b'{"handler":"shop.charge","key":"k","body":{"amount":%b}}' % amount
        answer = await call.ask("POST", "/v1/tasks", data=task, headers={"Content-Type": "application/json"})
        statuses.append(answer.status)
    assert statuses == [200, 200, 409]


async def test_of_two_requests_with_the_same_key_at_once_only_one_is_new(
    node: FakeNode, call: Caller
) -> None:
    append = node.append

    async def overtaken(batches):
        node.append = append
        assert (await call.post("/v1/tasks", task)).body["duplicates"] == 0
        return await append(batches)

    task = {"handler": "shop.charge", "key": "k", "body": {}}
    node.append = overtaken
    assert (await call.post("/v1/tasks", task)).body["duplicates"] == 1
    assert (await call.post("/v1/tasks", task)).body["duplicates"] == 1


async def test_a_request_without_tasks_has_a_lower_limit(call: Caller) -> None:
    answer = await call.post("/v1/ids", {"count": "1" * PLAIN_BYTES_MAX})
    assert (answer.status, answer.body["error"]) == (413, "body: the request has more than 4194304 bytes")


@pytest.mark.parametrize("field", sorted({*WireMessage.__struct_fields__, "x" * 1000} - {"submitted_by"}))
async def test_no_error_repeats_a_long_value(call: Caller, field: str) -> None:
    for text in ("x" * 100_000, "7" * 100_000):
        answer = await call.post("/v1/tasks", TASK | {field: [text] if field == "after" else text})
        assert answer.status == 400
        assert len(answer.body["error"]) < 400


async def test_a_long_name_of_the_submitter_is_cut_with_a_mark(node: FakeNode, call: Caller) -> None:
    await call.post("/v1/tasks", TASK | {"submitted_by": "x" * 5000})
    assert node.log.find(1)[0].batch.submitted_by == "x" * 999 + "…"


async def test_a_failed_append_says_whether_anything_may_be_stored(node: FakeNode, call: Caller) -> None:
    node.append_raises = Unsent("the disk is full")
    answer = await call.post("/v1/tasks", TASK)
    assert (answer.status, answer.body["unknown"]) == (503, False)
    node.append_raises = UnknownAppend("the commit did not return")
    answer = await call.post("/v1/tasks", TASK)
    assert (answer.status, answer.body["unknown"], answer.body["ids"]) == (504, True, ["2"])
    node.append_raises = None
    answer = await call.post("/v1/tasks", TASK | {"id": "2"})
    assert answer.body == {"ids": ["2"], "duplicates": 0}


async def test_without_a_quorum_a_submission_is_surely_not_stored(node: FakeNode, call: Caller) -> None:
    node.quorum = False
    answer = await call.post("/v1/tasks", TASK)
    assert (answer.status, answer.body["unknown"]) == (503, False)
    node.quorum = True
    node.unknown = True
    answer = await call.post("/v1/tasks", TASK)
    assert (answer.status, answer.body["unknown"]) == (503, False), "ids may be lost; the task is not stored"
    assert sum(node.log.ends().values()) == 0


async def test_ids_are_allocated_for_clients_that_write_the_log(node: FakeNode, call: Caller) -> None:
    cluster = {"cluster": node.identity.cluster_id}
    assert (await call.post("/v1/ids", {"count": 10})).body == {"start": 1, "count": 10} | cluster
    assert (await call.post("/v1/ids", {"count": 5})).body == {"start": 11, "count": 5} | cluster
    for bad in ({"count": 0}, {"count": 1 << 40}, {"count": "x"}, {}):
        answer = await call.post("/v1/ids", bad)
        assert (answer.status, answer.body["field"]) == (400, "count")


async def test_tasks_of_a_handler_that_has_only_addresses_are_listed_as_its_children(
    node: FakeNode, call: Caller
) -> None:
    known = keyed_id("default", "known")
    await call.post("/v1/tasks", TASK | {"key": "known"})
    await node.propose((Cancel(ids_of([known]), "a test"),), 1000)
    ours = {"submitted_by": f"task 70 of cluster {node.identity.cluster_id} on web1:1 shop"}
    others = [TASK | {"submitted_by": by} for by in ("task 70 of cluster other on web1:1 shop", "task 70")]
    await call.post("/v1/tasks", {"tasks": [TASK | ours, TASK | ours | {"key": "known"}, *others]})
    assert {each for listed in children_of([70], node.log).listed for each in listed.ids} == {1, known}


async def test_tasks_of_a_request_that_names_a_parent_are_its_children(node: FakeNode, call: Caller) -> None:
    known = keyed_id("default", "known")
    await call.post("/v1/tasks", TASK | {"key": "known"})
    await call.post(
        "/v1/tasks?parent=70", {"tasks": [TASK | {"submitted_by": "me"}, TASK | {"key": "known"}]}
    )
    assert {each for listed in children_of([70], node.log).listed for each in listed.ids} == {1, known}
    wrong = await call.post("/v1/tasks?parent=seventy", TASK)
    assert (wrong.status, wrong.body["field"]) == (400, "parent")


async def test_a_result_is_not_refused_for_saying_two_things(node: FakeNode, call: Caller) -> None:
    """Its task has had its effect. The answer must get as far as one with a clear result."""
    raw = b'{"answers": [{"task": "4", "fence": 1, "ended": "done", "result": {"n": 1, "%b": 2}}]}'
    clear, twice = [await call.ask("POST", "/v1/pull/answers", data=raw % name) for name in (b"m", b"n")]
    assert (twice.status, twice.body) == (200, clear.body)
