"""The OpenAPI document: sound in shape, in step with what is served, and true of what is answered."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from typing import Any

import jsonschema
import pytest

from oncekeeper.log.delay_port import Deferral
from oncekeeper.node.api import PeerUnreachable
from oncekeeper.node.http.openapi import document
from oncekeeper.node.http.requests import HandlerSignature
from oncekeeper.node.http.routes import ROUTES
from oncekeeper.raft.ledger.commands import (
    Advance,
    AllocateIds,
    Claim,
    Heartbeat,
    RaiseVersion,
    Result,
    Rule,
    Verdict,
)
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.runs.draft import Draft
from oncekeeper.runs.entries import NULL, Began, Emitted, Opened, Slept
from oncekeeper.runs.history import RunHistory
from tests.support.http_node import Caller, FakeDeploys, FakeNode, handler, one

DOCUMENT = document(ROUTES, "0.1.0")
DUE = (datetime.now(UTC) + timedelta(days=1)).isoformat()
OPERATIONS = [
    (path, method, operation)
    for path, item in DOCUMENT["paths"].items()
    for method, operation in item.items()
]


def schemas(part: Any) -> list[dict[str, Any]]:
    if isinstance(part, dict):
        own = [part["schema"]] if isinstance(part.get("schema"), dict) else []
        return own + [found for value in part.values() for found in schemas(value)]
    if isinstance(part, list):
        return [found for value in part for found in schemas(value)]
    return []


def test_every_handler_takes_what_its_path_names_and_says_what_it_does() -> None:
    for route in ROUTES:
        signature = HandlerSignature(route)
        known = {"node", "request", "query", "body", *signature.path}
        assert set(signature.path) <= set(signature.takes) <= known, route.name
        assert route.handler.__doc__, route.name


def test_operations_are_named_once() -> None:
    names = [operation["operationId"] for _, _, operation in OPERATIONS]
    assert len(names) == len(set(names)) == len(ROUTES)


@pytest.mark.parametrize(("path", "method", "operation"), OPERATIONS)
def test_an_operation_has_the_shape_that_openapi_asks_for(
    path: str, method: str, operation: dict[str, Any]
) -> None:
    assert method in ("get", "post", "put", "delete")
    assert operation["summary"]
    named = {one["name"] for one in operation["parameters"] if one["in"] == "path"}
    assert named == set(re.findall(r"{(\w+)}", path))
    assert len({(one["in"], one["name"]) for one in operation["parameters"]}) == len(operation["parameters"])
    assert ("requestBody" in operation) <= (method in ("post", "put"))
    for status, response in operation["responses"].items():
        assert re.fullmatch(r"[2-5]\d\d", status)
        assert response["description"]
        assert list(response["content"]) in (["application/json"], ["text/plain"])
    for schema in schemas(operation):
        jsonschema.Draft202012Validator.check_schema(schema)


def test_references_lead_somewhere() -> None:
    for reference in set(re.findall(r"'\$ref': '([^']*)'", str(DOCUMENT))):
        place: Any = DOCUMENT
        for step in reference.removeprefix("#/").split("/"):
            place = place[step]
        assert place["title"]


async def test_what_is_answered_fits_what_is_documented(node: FakeNode, call: Caller) -> None:
    """One answer of each route that can be had from a node at rest, checked against its schema."""
    examples: dict[str, tuple[str, Any]] = {
        "ids": ("/v1/ids", {"count": 1}),
        "submit": ("/v1/tasks", {"handler": "shop.charge", "body": {}}),
        "task": ("/v1/tasks/2", None),
        "why": ("/v1/tasks/2/why", None),
        "logs": ("/v1/tasks/2/logs", None),
        "graph": ("/v1/tasks/2/graph", None),
        "tree": ("/v1/tasks/2/tree", None),
        "result": ("/v1/tasks/2/result", None),
        "cancel": ("/v1/tasks/3/cancel", None),
        "retry": ("/v1/tasks/3/retry", {}),
        "close": ("/v1/tasks/7/close", {"reason": "withdrawn"}),
        "close_many": ("/v1/tasks/close", {"ids": ["7", "4"]}),
        "cancel_many": ("/v1/tasks/cancel", {"ids": ["3", "4"]}),
        "retry_many": ("/v1/tasks/retry", {"ids": ["3", "4"]}),
        "states": ("/v1/tasks/states", {"ids": ["1", "2"]}),
        "reschedule": ("/v1/tasks/5/reschedule", {"due": DUE}),
        "loans": ("/v1/loans", {"session": 1, "queue": "default", "handler": "h", "code": "", "count": 1}),
        "delays_changed": ("/v1/delays/changed", {"partitions": [0]}),
        "pull": (
            "/v1/pull",
            {"handlers": ["shop.pulled"], "request": "7f5b9c1e-3a52-4d0e-9d3c-0f6a3f0d7a11", "wait_ms": 0},
        ),
        "pull_answers": ("/v1/pull/answers", {"answers": [{"task": "4", "fence": 1, "ended": "done"}]}),
        "log": ("/v1/log", {"call": "handlers", "ids": [2]}),
        "pull_extend": ("/v1/pull/extend", {"task": "4", "fence": 1, "ttr_ms": 1}),
        "rule": ("/v1/suspects/rule", {"ids": ["4"], "fences": [], "verdict": "executed"}),
        "check": ("/v1/suspects/check", {"ids": ["6"], "fences": []}),
        "dismiss": ("/v1/late-effects/dismiss", {"ids": ["2"]}),
        "put_access": ("/v1/access/ann", {"role": "operate"}),
        "delete_access": ("/v1/access/ann", None),
        "pause": ("/v1/queues/mail/pause", None),
        "resume": ("/v1/queues/mail/resume", None),
        "set_limits": ("/v1/queues/mail/limits", {"rate": "10/m"}),
        "add_member": (
            "/v1/members",
            {"node": "n3", "raft": "10.0.0.3:7001", "http": "10.0.0.3:8001", "wake": 9003},
        ),
        "change_vote": ("/v1/members/vote", {"node": "n3", "votes": False}),
        "remove_member": ("/v1/members/remove", {"node": "n3"}),
        "lost": ("/v1/nodes/lost", {"name": "n4"}),
        "deploy": ("/v1/deployments", {"text": "e30=", "signature": "e30="}),
        "check_deployment": ("/v1/deployments/check", {"text": "e30=", "signature": "e30="}),
        "wheel": (f"/v1/deployments/wheel?sha256={'0' * 64}", None),
        "check_tasks": ("/v1/tasks/check", {"handler": "shop.charge", "body": {}}),
        "first": ("/v1/tasks/first", {"handler": "shop.charge", "body": {}}),
        "publish": ("/v1/broker/publish", {"messages": [{"topic": "events", "data": "e30="}]}),
        "listen": ("/v1/broker/listen", {"topics": ["events"], "after": {}}),
        "copies": ("/v1/broker/copies", {"origin": "a", "copies": []}),
        "queue_length": ("/v1/broker/queues/default", None),
        "skip": ("/v1/partitions/skip", {"partition": 3}),
        "schedule": ("/v1/schedules/tick", None),
        "schedule_runs": ("/v1/schedules/tick/runs", None),
        "schedule_times": ("/v1/schedule-times?schedule=@daily", None),
        "put_schedule": ("/v1/schedules/put", {"schedule": "every 1h", "handler": "shop.charge"}),
        "delete_schedule": ("/v1/schedules/gone", None),
        "pause_schedule": ("/v1/schedules/tick/pause", None),
        "resume_schedule": ("/v1/schedules/tick/resume", None),
        "fire_schedule": ("/v1/schedules/tick/fire", None),
        "run": ("/v1/runs/2", None),
        **{f"run_{name}": (f"/v1/runs/2/{name}", None) for name in ("result", "stream", "values", "pages")},
        **{f"{name}_run": (f"/v1/runs/2/{name}", {}) for name in ("cancel", "retry")},
        "items": (
            "/v1/streams/items",
            {"steps": [{"key": "workflow-step:2/b/1/1", "queue": "q", "fence": 1}]},
        ),
        "trust_runs": ("/v1/runs/trust", {}),
        "steer_steps": ("/v1/runs/2/steps", {}),
        "send": ("/v1/workflows/shop.flow/messages", {"run": "2", "name": "go"}),
    }
    await call.post("/v1/tasks", {"tasks": [{"handler": "shop.charge", "body": {}}] * 4})
    await call.post("/v1/tasks", {"handler": "shop.charge", "body": {}, "due": DUE})
    await call.post("/v1/tasks", {"handler": "shop.charge", "body": {}})
    for place in node.log.find(5):
        node.log.delays.defer(
            [Deferral(place.partition, place.offset, place.batch.due_ms, "run", place.batch)]
        )
    node.stuck = {3}
    node.deploys = FakeDeploys()
    node.handlers = {**node.handlers, "shop.pulled": handler("shop.pulled", kind="pulled")}
    node.handlers |= {
        name: handler(name, starts_runs=name == "shop.flow") for name in ("shop.flow", "shop.flow:message")
    }
    draft = Draft(RunHistory("2"), 1, lambda: one(1))
    for entry in (Opened("2", "b", "shop.flow", "default", 1), Began(NULL), Slept(1, 2), Emitted(1, NULL)):
        draft.add(entry)
    node.log.append_pages([draft.write()])

    def of_n2(method: str, path: str) -> Any:
        if path != "/v1/delays/changed":
            raise PeerUnreachable("n2 is busy")
        return {"clear": True}

    node.answers["n2"] = of_n2
    session = node.join()
    absent = node.join("n4")
    live = (session, node.join("n1"))
    node.apply(*(RaiseVersion(version, (*live, absent)) for version in range(2, NEWEST + 1)), AllocateIds(1))
    node.apply(Claim(absent, one(8), grace_ms=45_000))
    for _ in range(5):
        node.apply(Advance("n1", 1000), *map(Heartbeat, live))
    node.settle(session, one(7), Result.DEAD)
    node.settle(session, one(2), Result.DONE)
    node.settle(session, one(4), Result.DOUBT)
    held = node.settle(session, one(6), Result.DOUBT)
    node.apply(Rule(one(6), Verdict.HELD, "policy:hold", "the check could not tell"))
    for name in ("tick", "gone"):
        await call.ask(
            "PUT", f"/v1/schedules/{name}", json={"schedule": "* * * * *", "handler": "shop.charge"}
        )
    examples["check"][1]["fences"].append(held)
    examples["rule"][1]["fences"].append(node.ledger.describe(4).fence)
    for route in ROUTES:
        path, body = examples.get(route.name, (route.path, None))
        answer = await call.ask(route.method, path, **({} if body is None else {"json": body}))
        assert answer.status == 200, (route.path, answer.body)
        if route.name == "why":  # nothing but the history says that this task has begun a run
            assert answer.body["run"] == "2"
        if route.name == "metrics":
            continue
        response = DOCUMENT["paths"][route.path][route.method.lower()]["responses"]["200"]
        schema = response["content"]["application/json"]["schema"]
        jsonschema.validate(answer.body, {**schema, "components": DOCUMENT["components"]})
