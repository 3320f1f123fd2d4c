"""What the OpenAPI document says is true of every request that can be made from it.

Hypothesis makes requests from the document's schemas, the same ones each time. Some have a field more or of another
kind. Each must get an answer that the document names for its operation, in the shape that it shows.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any, NamedTuple
from urllib.parse import quote

import jsonschema
import pytest
from aiohttp import DummyCookieJar
from aiohttp.test_utils import TestClient, TestServer
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

from oncekeeper.connection.discovery import ROLES, role_token
from oncekeeper.console.access import Person, Signer
from oncekeeper.console.node_client import NodeClient
from oncekeeper.console.server import ACTS, READS, ConsoleServer
from oncekeeper.node.http.openapi import document
from oncekeeper.node.http.requests import PRINTABLE
from oncekeeper.node.http.routes import ROUTES
from oncekeeper.raft.ledger.commands import AllocateIds, RaiseVersion, Result
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.raft.members import Member
from tests.support.http_node import TOKEN, Answer200, Caller, FakeNode, one

EXAMPLES = 12  # of each operation
DOCUMENT = document(ROUTES, "0.1.0")
COMPONENTS = DOCUMENT["components"]["schemas"]
WORDS = st.sampled_from(
    ["1", "2", "3", "shop.charge", "default", "mail", "every 1h", "2030-01-01T00:00:00Z", "n2", "", "é\n"]
)
ANYTHING = st.one_of(st.none(), st.booleans(), st.integers(-1, 2**70), WORDS, st.just([]), st.just({"x": 1}))


class Request(NamedTuple):
    path: str
    body: Any


def like(schema: dict[str, Any]) -> st.SearchStrategy[Any]:
    """Values that fit a schema of the document. It uses only these words of JSON Schema."""
    if reference := schema.get("$ref"):
        return like(COMPONENTS[reference.rpartition("/")[2]])
    if "anyOf" in schema:
        return st.one_of([like(each) for each in schema["anyOf"]])
    if "enum" in schema:
        return st.sampled_from(schema["enum"])
    match schema.get("type"):
        case "integer":
            return st.integers(schema.get("minimum", -1), schema.get("maximum", 2**63))
        case "boolean":
            return st.booleans()
        case "null":
            return st.none()
        case "array":
            sizes = schema.get("minItems", 0), min(schema.get("maxItems", 3), 3)
            return st.lists(like(schema["items"]), min_size=sizes[0], max_size=sizes[1])
        case "string" if schema.get("pattern") not in (None, PRINTABLE):
            return st.from_regex(schema["pattern"], fullmatch=True)
        case "string":
            return WORDS
        case "object":
            fields = {name: like(each) for name, each in schema.get("properties", {}).items()}
            if "wait_ms" in fields:
                fields["wait_ms"] = st.just(0)
            needed = {name: fields.pop(name) for name in schema.get("required", ())}
            return st.fixed_dictionaries(needed, optional=fields)
        case _:
            return ANYTHING


def broken(value: Any) -> st.SearchStrategy[Any]:
    """The same with one field of another kind, or one more."""
    if not isinstance(value, dict):
        return ANYTHING
    names = st.sampled_from([*value, "more"])
    return st.builds(lambda name, other: value | {name: other}, names, ANYTHING)


def requests(path: str, operation: dict[str, Any]) -> st.SearchStrategy[Request]:
    parameters = operation["parameters"]
    places = {each["name"]: like(each["schema"]) for each in parameters if each["in"] == "path"}
    query = {each["name"]: like(each["schema"]) for each in parameters if each["in"] == "query"}
    if "wait_ms" in query:
        query["wait_ms"] = st.just(0)
    body = st.none()
    if taken := operation.get("requestBody"):
        fitting = like(taken["content"]["application/json"]["schema"])
        body = st.one_of(fitting, fitting, fitting.flatmap(broken))

    def made(where: dict[str, str], asked: dict[str, Any], content: Any) -> Request:
        words = "&".join(f"{name}={quoted(value)}" for name, value in asked.items())
        return Request(path.format_map(where) + (f"?{words}" if words else ""), content)

    return st.builds(made, st.fixed_dictionaries(places), st.fixed_dictionaries({}, optional=query), body)


def quoted(value: Any) -> str:

    return quote(str(int(value)) if isinstance(value, bool) else str(value))


def examples(path: str, operation: dict[str, Any]) -> list[Request]:
    found: list[Request] = []

    @settings(
        max_examples=EXAMPLES,
        derandomize=True,
        database=None,
        phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )
    @given(requests(path, operation))
    def collect(request: Request) -> None:
        found.append(request)

    collect()
    return found


async def play(call: Caller, paths: dict[str, Any], tokens: Sequence[str] = (TOKEN,)) -> set[str]:
    """Sends the requests for these operations, with one token after the other. Returns the names of those that took
    one."""
    taken = set()
    for path, item in paths.items():
        for method, operation in item.items():
            for number, request in enumerate(examples(path, operation)):
                sent = {} if request.body is None else {"json": request.body}
                token = tokens[number % len(tokens)]
                answer = await call.ask(method.upper(), request.path, token, **sent)
                told = f"{method} {request.path} {json.dumps(request.body)}: {answer.status} {answer.body}"
                known = operation["responses"].get(str(answer.status))
                assert known is not None, told
                if answer.status == 200:
                    taken.add(operation["operationId"])
                if content := known["content"].get("application/json"):
                    schema = {**content["schema"], "components": DOCUMENT["components"]}
                    wrong = next(jsonschema.Draft202012Validator(schema).iter_errors(answer.body), None)
                    assert wrong is None, f"{told}: {wrong and wrong.message}"
    return taken


async def some_tasks(node: FakeNode, call: Caller) -> None:
    session = node.join()
    for version in range(2, NEWEST + 1):
        node.apply(RaiseVersion(version, (session,)))
    await call.post("/v1/tasks", {"tasks": [{"handler": "shop.charge", "body": {}}] * 5})
    for task, result in ((1, Result.DEAD), (2, Result.DOUBT), (3, Result.RETRY)):
        node.settle(session, one(task), result)
    node.apply(AllocateIds(10))
    node.members = (0, node.members[1].with_member(Member("n2", votes=False)))


@pytest.mark.nightly
async def test_every_request_that_the_document_allows_is_answered_as_it_says(
    node: FakeNode, call: Caller
) -> None:
    await some_tasks(node, call)
    never = {route.name for route in ROUTES} - await play(call, DOCUMENT["paths"])
    assert len(never) < len(ROUTES) / 3, f"too few requests are taken; none of {sorted(never)}"


@pytest.mark.nightly  # tests/contract/test_http.py tries each role on each route
async def test_each_role_is_answered_as_the_document_says(node: FakeNode, call: Caller) -> None:
    await some_tasks(node, call)
    await play(call, DOCUMENT["paths"], [role_token(TOKEN, role) for role in ROLES])


class Browser(Caller):
    """Asks the console instead of the node. The token is a session."""

    def __init__(self, client: TestClient[Any, Any]) -> None:
        self._client = client

    async def ask(self, method: str, path: str, token: str | None = None, **options: Any) -> Answer200:
        headers = {"X-Oncekeeper": "1", "Cookie": token or ""}
        options = {"json": {}} | options if method == "POST" else options
        async with self._client.request(method, path, headers=headers, **options) as answer:
            return Answer200(answer.status, await answer.json(), answer.headers)


@pytest.mark.nightly  # the first test of this file sends the same requests to the node
async def test_who_asks_through_the_console_is_answered_as_the_document_says(
    node: FakeNode, call: Caller
) -> None:
    shown = {path: {"get": DOCUMENT["paths"][path]["get"]} for path in READS}
    done = {path: {"post": DOCUMENT["paths"][path]["post"]} for path in ACTS}
    people = Person("root"), Person("ann", is_admin=False), Person("bob", may_act=False)
    await some_tasks(node, call)
    signer = Signer(TOKEN)
    console = ConsoleServer(NodeClient([f"127.0.0.1:{call.port}"], TOKEN, None), signer, "/srv/data")
    async with TestClient(TestServer(console.app()), cookie_jar=DummyCookieJar()) as client:
        browser = Browser(client)
        links = [{"link": signer.link(person)} for person in people]
        came = [await browser.post("/v1/login", link) for link in links]
        sessions = [answer.headers["Set-Cookie"].partition(";")[0] for answer in came]
        for paths in (shown, done):
            taken = await play(browser, paths, sessions)
            assert len(taken) > len(paths) / 3, f"too few requests are taken: {sorted(taken)}"


async def test_an_answer_that_the_document_does_not_name_is_found(node: FakeNode, call: Caller) -> None:
    path = "/v1/tasks/{id}"
    operation = DOCUMENT["paths"][path]["get"]
    responses = {status: each for status, each in operation["responses"].items() if status != "404"}
    with pytest.raises(AssertionError, match="is known"):
        await play(call, {path: {"get": operation | {"responses": responses}}})
