"""The console's server between a browser, which is played by an HTTP client, and a node's API, which is faked."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from aiohttp import CookieJar
from aiohttp.test_utils import TestClient, TestServer

from oncekeeper.console import keys
from oncekeeper.console.access import Person, Signer
from oncekeeper.console.node_client import NodeClient
from oncekeeper.console.server import ACTS, READS, ConsoleServer
from tests.support.cli_server import Asked, FakeNode, serving

TOKEN = "a" * 64
STATUS = {
    "tasks": {"waiting": 0, "dead": 0, "executed": 7}, "held": 1, "fresh": True, "idle": True,
    "nodes": [{"node": "n1", "role": "leader", "running": 0, "takes_work": True, "notes": []}],
    "partitions": [], "unreachable": [], "paused_queues": [], "unserved_queues": [],
}  # fmt: skip
SUSPECT = {"id": "5", "fence": 3, "since_ms_ago": 900, "held": True, "handler": "letters.ring"}
ANSWERS: dict[str, Any] = {
    "GET /v1/status": (200, STATUS),
    "GET /v1/queues": (200, {"queues": []}),
    "GET /v1/suspects": (200, {"suspects": [SUSPECT], "next": None, "total": 1, "held": 1}),
    "POST /v1/suspects/rule": (200, {"ruled": 1}),
    "GET /v1/tasks/5/why": (200, {"id": "5", "body": {"big": 12345678901234567890}}),
}
Browser = TestClient[Any, Any]


@asynccontextmanager
async def browsing(url: str = "", **answers: Any) -> AsyncIterator[tuple[Browser, FakeNode]]:
    """Yields a browser that is not signed in, and the node."""
    with serving(ANSWERS | answers) as node:
        # Nothing listens at the first.
        nodes = NodeClient(["127.0.0.1:1", f"127.0.0.1:{node.port}"], TOKEN, None)
        app = ConsoleServer(nodes, Signer(TOKEN), "/srv/data", url).app()
        async with TestClient(TestServer(app), cookie_jar=CookieJar(unsafe=True)) as browser:
            yield browser, node


async def post(browser: Browser, path: str, body: object = None, **headers: str) -> tuple[int, Any]:
    headers = {"X-Oncekeeper": "1"} | {name.replace("_", "-"): value for name, value in headers.items()}
    async with browser.post(path, json=body if body is not None else {}, headers=headers) as answer:
        return answer.status, await answer.json()


async def sign_in(browser: Browser, person: Person) -> None:
    link = Signer(TOKEN).link(person)
    status, me = await post(browser, "/v1/login", {"link": link})
    assert (status, me["name"], me["may_act"]) == (200, person.name, person.may_act)


async def test_who_is_not_signed_in_gets_the_page_and_nothing_else() -> None:
    async with browsing() as (browser, node):
        async with browser.get("/") as page:
            assert page.status == 200
            assert "script-src 'self'" in page.headers["Content-Security-Policy"]
        reads = [path.format(id="5", name="x") for path in READS]
        for path in (*reads, "/v1/me", "/v1/stream"):
            async with browser.get(path) as answer:
                assert (path, answer.status) == (path, 401)
        before = len(node.asked)
        for path in ACTS:
            status, _ = await post(browser, path.format(id="5", name="x", queue="x"))
            assert (path, status) == (path, 401)
        assert [asked for asked in node.asked[before:] if asked.method == "POST"] == []


async def test_an_act_is_done_in_the_name_of_the_person_who_is_signed_in() -> None:
    async with browsing() as (browser, node):
        await sign_in(browser, Person("ann"))
        body = {
            "ids": ["5"],
            "fences": [3],
            "verdict": "executed",
            "reason": "it rang",
            "by": "somebody else",
        }
        assert await post(browser, "/v1/suspects/rule", body) == (200, {"ruled": 1})
        (asked,) = [asked for asked in node.asked if asked.method == "POST"]
        assert json.loads(asked.body) == body | {"by": "ann"}
        assert asked.token == f"Bearer {TOKEN}"


async def test_a_task_is_submitted_under_an_id_that_makes_a_second_request_harmless() -> None:
    ids = {"POST /v1/ids": (200, {"start": 77, "count": 1}), "POST /v1/tasks": (200, {"ids": ["77"]})}
    async with browsing(**ids) as (browser, node):
        await sign_in(browser, Person("ann"))
        headers = {"X-Oncekeeper": "1", "Content-Type": "application/json"}
        body = b'{"handler": "shop.charge", "body": {"order": 12345678901234567890123, "cents": 1.10}}'
        async with browser.post("/v1/tasks", data=body, headers=headers) as answer:
            assert (answer.status, await answer.json()) == (200, {"ids": ["77"]})
        (sent,) = [asked.body for asked in node.asked if asked.path == "/v1/tasks"]
        assert b'{"order": 12345678901234567890123, "cents": 1.10}' in sent
        assert (json.loads(sent)["id"], json.loads(sent)["submitted_by"]) == ("77", "ann, in the console")
        twice = b'{"handler": "shop.refund", ' + body[1:]
        async with browser.post("/v1/tasks", data=twice, headers=headers) as answer:
            assert (answer.status, "'handler' stands twice" in await answer.text()) == (400, True)


async def test_a_person_signs_in_with_a_key_until_it_is_taken_away(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keys, "POLL_S", 0.0)
    monkeypatch.setattr(keys, "WRONG_S", 0.0)
    people = {
        "Bearer ann.x": ("ann", "operate"),
        "Bearer ci.x": ("ci", "submit"),
        "Bearer role": ("", "view"),
    }
    ann = {"name": "ann", "revision": 7, "is_over": False}
    known: dict[str, Any] = {"access": [], "stale": True}  # as a node answers that has just started

    def who(asked: Asked) -> tuple[int, Any]:
        name, role = people.get(asked.token, (None, ""))
        return (401, {"error": "no"}) if name is None else (200, {"name": name, "role": role, "revision": 7})

    answers = {
        "GET /v1/me": who,
        "GET /v1/access": lambda asked: (200, known),
        "POST /v1/tasks/5/retry": (200, {}),
    }
    async with browsing(**answers) as (browser, _):
        for key, refused in (("bob.x", 401), ("ci.x", 403), ("role", 401), ("é", 401), ("a\nb", 401)):
            assert (await post(browser, "/v1/login", {"key": key}))[0] == refused
        status, me = await post(browser, "/v1/login", {"key": "ann.x"})
        assert (status, me["name"], me["may_act"], me["is_admin"]) == (200, "ann", True, False)
        assert (await post(browser, "/v1/tasks/5/retry"))[0] == 503
        known.update(access=[ann], stale=False)
        assert (await post(browser, "/v1/tasks/5/retry"))[0] == 200
        known.update(access=[], stale=True)
        assert (await post(browser, "/v1/tasks/5/retry"))[0] == 200
        status, answer = await post(browser, "/v1/partitions/skip", {"partition": 1})
        assert (status, answer["error"]) == (403, "Only an admin may do this.")
        assert (await post(browser, "/v1/access/bob", {"role": "admin"}))[0] == 403
        async with browser.get("/v1/access") as answered:
            assert answered.status == 403
        for gone in ([], [ann | {"revision": 9}], [ann | {"is_over": True}]):
            known.update(access=gone, stale=False)
            async with browser.get("/v1/me") as answered:
                assert answered.status == 401
            async with browser.get("/") as page:
                assert '"name"' not in (await page.text()).partition('id="first"')[2]


async def test_an_admin_lets_people_in_and_takes_access_away() -> None:
    answers = {"PUT /v1/access/bob.b": (200, {"key": "bob.b.x"}), "DELETE /v1/access/bob.b": (200, {})}
    async with browsing(**answers) as (browser, node):
        await sign_in(browser, Person("root"))
        made = await post(browser, "/v1/access/bob.b", {"role": "view", "days": 7})
        assert made == (200, {"key": "bob.b.x"})
        assert await post(browser, "/v1/access/bob.b/remove") == (200, {})
        put, gone = [asked for asked in node.asked if asked.method in ("PUT", "DELETE")]
        body = json.loads(put.body)
        assert (body["role"], body["by"], "T" in body["expires"]) == ("view", "root", True)
        assert gone.path == "/v1/access/bob.b?by=root"
        async with browser.get("/v1/activity") as answer:
            acts = [(deed["what"], deed["target"]) for deed in (await answer.json())["acts"]]
        assert acts[:2] == [("remove access", "bob.b"), ("let view", "bob.b")]


async def test_who_may_only_look_can_send_no_act() -> None:
    async with browsing() as (browser, node):
        await sign_in(browser, Person("bob", may_act=False))
        async with browser.get("/v1/tasks/5/why") as answer:
            assert (answer.status, await answer.text()) == (
                200,
                '{"id": "5", "body": {"big": 12345678901234567890}}',
            )
        for path in ACTS:
            status, _ = await post(browser, path.format(id="5", name="x", queue="x"))
            assert (path, status) == (path, 403)
        assert [asked for asked in node.asked if asked.method == "POST"] == []


@pytest.mark.parametrize(
    ("headers", "field"),
    [
        ({"Host": "evil.example"}, "Host"),
        ({"Sec_Fetch_Site": "cross-site"}, "Sec-Fetch-Site"),
        ({"Sec_Fetch_Site": "same-site"}, "Sec-Fetch-Site"),
    ],
)
async def test_another_web_page_cannot_act_for_a_person(headers: dict[str, str], field: str) -> None:
    async with browsing() as (browser, node):
        await sign_in(browser, Person("ann"))
        status, answer = await post(browser, "/v1/suspects/rule", {}, **headers)
        assert (status // 100, answer["field"]) == (4, field)
        async with browser.post("/v1/suspects/rule", data="{}") as plain:  # as a form would send it
            assert (plain.status, (await plain.json())["field"]) == (403, "X-Oncekeeper")
        assert [asked for asked in node.asked if asked.method == "POST"] == []


async def test_the_page_of_a_person_who_is_signed_in_begins_with_what_needs_them() -> None:
    async with browsing() as (browser, _):
        async with browser.get("/") as page:
            assert first_answer(await page.text()) == '{"provider":""}'
        await sign_in(browser, Person("</script><b>ann"))
        async with browser.get("/v1/stream") as stream:
            await picture(stream)
        async with browser.get("/") as page:
            first = json.loads(first_answer(await page.text()))
        assert (first["name"], first["cluster"]) == ("</script><b>ann", "/srv/data")
        assert [need["title"] for need in first["picture"]["needs"]] == [
            "1 task is in doubt, and a person must decide"
        ]


def first_answer(page: str) -> str:
    """What a browser would read of the page's data."""
    return page.partition('id="first">')[2].partition("</script>")[0]


async def test_the_stream_tells_what_needs_a_person() -> None:
    async with browsing() as (browser, node):
        await sign_in(browser, Person("ann"))
        async with browser.get("/v1/stream") as stream:
            assert await picture(stream) == ["1 task is in doubt, and a person must decide"]
            node.answers["GET /v1/status"] = (200, STATUS | {"held": 0, "unreachable": ["n2"]})
            while (titles := await picture(stream)) == ["1 task is in doubt, and a person must decide"]:
                pass
            assert titles == ["n2 does not answer"]


async def test_dead_tasks_are_counted_if_the_nodes_are_of_a_release_that_knows_no_causes() -> None:
    status = STATUS | {"held": 0, "tasks": {"waiting": 0, "dead": 7, "executed": 7}}
    unknown = 404, {"error": "/v1/errors: Not Found", "field": None}
    async with browsing(**{"GET /v1/status": (200, status), "GET /v1/errors": unknown}) as (browser, _):
        await sign_in(browser, Person("ann"))
        async with browser.get("/v1/stream") as stream:
            assert await picture(stream) == ["7 dead letters"]


async def picture(stream: Any) -> list[str]:
    while await stream.content.readline() != b"event: picture\n":
        pass
    line = await stream.content.readline()
    return [need["title"] for need in json.loads(line.removeprefix(b"data: "))["needs"]]


async def test_if_no_node_can_tell_what_came_of_an_act_it_is_unknown_and_not_failed() -> None:
    unknown = 504, {"error": "no answer came", "field": None, "unknown": True}
    async with browsing(**{"POST /v1/tasks/5/cancel": unknown}) as (browser, _):
        await sign_in(browser, Person("ann"))
        status, answer = await post(browser, "/v1/tasks/5/cancel")
        assert (status, answer["unknown"]) == (504, True)


async def test_behind_a_proxy_the_cookie_is_for_its_path_and_for_tls_only() -> None:
    async with browsing(url="https://ops.example/tasks/") as (browser, _):
        headers = {"X-Oncekeeper": "1", "Host": "ops.example"}
        link = Signer(TOKEN).link(Person("ann"))
        async with browser.post("/v1/login", json={"link": link}, headers=headers) as answer:
            cookie = answer.headers["Set-Cookie"]
        assert all(
            part in cookie for part in ("; HttpOnly", "; Secure", "; SameSite=Strict", "; Path=/tasks/")
        )
