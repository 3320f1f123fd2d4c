"""Submits of our own client pass aiohttp by, and get the same checks and answers as all others."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, closing
from typing import Any

import pytest

from oncekeeper.connection.api_client import ApiClient
from oncekeeper.connection.discovery import role_token
from oncekeeper.errors import KeyConflict
from oncekeeper.log.port import UnknownAppend, Unsent
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.cluster.addresses import Address
from oncekeeper.node.http.server import HttpServer
from oncekeeper.node.http.shortcut import Shortcut
from oncekeeper.node.http.submit import NDJSON
from tests.support.http_node import TOKEN, Caller, FakeNode

TASK = b'{"handler":"shop.charge","body":{},"id":"1","submitted":"2026-01-01T00:00:00Z"}\n'


def request(
    body: bytes = TASK, path: str = "/v1/tasks", token: str = TOKEN, host: str = "localhost"
) -> bytes:
    with closing(ApiClient([], token)) as client:
        return client._request(host, "POST", path, body, NDJSON)


IDS = request(b'{"count":10}', "/v1/ids")


@pytest.fixture
def short(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """The answers that were given by the shortcut."""
    given: list[object] = []
    answer = Shortcut.answer
    monkeypatch.setattr(Shortcut, "answer", lambda self, what: (given.append(what), answer(self, what)))
    return given


class Line:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.send = reader, writer.write

    async def answer(self) -> tuple[str, dict[str, str], Any]:
        status, *lines = (await self.reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
        headers = dict(line.split(": ", 1) for line in lines if not line.startswith(("Date", "Server")))
        return status, headers, json.loads(await self.reader.readexactly(int(headers["Content-Length"])))

    async def ask(self, data: bytes) -> tuple[str, dict[str, str], Any]:
        self.send(data)
        return await self.answer()


@asynccontextmanager
async def connected(port: int) -> AsyncIterator[Line]:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with closing(writer):
        async with asyncio.timeout(60):
            yield Line(reader, writer)


def held_back(node: FakeNode) -> tuple[asyncio.Event, asyncio.Event]:
    """Returns an event that is set when a commit has begun, and one that lets it end."""
    has_begun, may_end, append = asyncio.Event(), asyncio.Event(), node.append

    async def slow(batches: Sequence[TaskBatch]) -> None:
        has_begun.set()
        await may_end.wait()
        await append(batches)

    node.append = slow
    return has_begun, may_end


@pytest.mark.parametrize(
    ("asked", "error", "status"),
    [
        (request(), None, 200),
        (request(token=role_token(TOKEN, "submit")), None, 200),
        (request(b"{"), None, 400),
        (request(TASK.replace(b'"1"', b'"999"')), None, 400),
        (request(TASK.replace(b"charge", b"other")), None, 400),
        (request(host="other.example"), None, 400),
        (request(token="wrong"), None, 401),
        (request(token=role_token(TOKEN, "view")), None, 403),
        (request(), KeyConflict("another body"), 409),
        (request(), ZeroDivisionError(), 500),
        (request(), Unsent("the disk is full"), 503),
        (request(), UnknownAppend("the commit did not return"), 504),
    ],
    ids=lambda value: str(value) if isinstance(value, int) else "",
)
async def test_the_answer_is_the_same_as_that_of_aiohttp(
    node: FakeNode, call: Caller, short: list[object], asked: bytes, error: Exception | None, status: int
) -> None:
    node.append_raises = error
    async with connected(call.port) as line:
        await line.ask(IDS)
        ours = await line.ask(asked)
        assert await line.ask(asked.replace(b"Accept-Encoding", b"accept-encoding")) == ours
    assert (int(ours[0].split()[1]), len(short)) == (status, 1)
    assert node.counts.requests["submit", str(status)] == 2
    by = [place.batch.submitted_by for place in node.log.find(1)]
    assert by == ["HTTP from 127.0.0.1"] * 2 * (status == 200)


async def test_a_connection_takes_no_shortcut_before_it_has_shown_a_token(
    call: Caller, short: list[object]
) -> None:
    async with connected(call.port) as line:
        assert (await line.ask(request(token="wrong")))[0] == "HTTP/1.1 401 Unauthorized"
        assert (await line.reader.read(), short) == (b"", [])


async def test_a_body_that_looks_like_a_submit_is_none(
    node: FakeNode, call: Caller, short: list[object]
) -> None:
    outer = request(request())
    async with connected(call.port) as line:
        await line.ask(IDS)
        line.send(outer.removesuffix(request()))
        await call.get("/v1/health")  # meanwhile the node has read the head
        assert (await line.ask(request()))[0] == "HTTP/1.1 400 Bad Request"
        assert (short, node.log.find(1)) == ([], [])
        await line.ask(request())
    assert (len(short), len(node.log.find(1))) == (1, 1)


@pytest.mark.parametrize("is_first_short", [True, False])
async def test_requests_that_wait_for_no_answer_are_answered_in_their_order(
    node: FakeNode, call: Caller, short: list[object], is_first_short: bool
) -> None:
    has_begun, may_end = held_back(node)
    async with connected(call.port) as line:
        await line.ask(IDS)
        line.send(request(path="/v1/tasks" if is_first_short else "/v1/tasks?together=0"))
        await has_begun.wait()
        line.send(request(b"{"))
        await call.get("/v1/health")
        may_end.set()
        answers = [(await line.answer())[0] for _ in range(2)]
    assert (answers, len(short)) == (["HTTP/1.1 200 OK", "HTTP/1.1 400 Bad Request"], is_first_short)


async def test_a_server_that_stops_answers_the_submit_that_it_has_taken(
    node: FakeNode, short: list[object], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("oncekeeper.node.http.server.STOP_S", 60)
    has_begun, may_end = held_back(node)
    server = HttpServer(node, Address("127.0.0.1", 0), TOKEN)
    async with connected(await server.start()) as line:
        await line.ask(IDS)
        line.send(request())
        await has_begun.wait()
        stopping = asyncio.create_task(server.stop())
        for _ in range(20):
            await asyncio.sleep(0)
        may_end.set()
        assert ((await line.answer())[2], len(short)) == ({"ids": ["1"], "duplicates": 0}, 1)
        await stopping
    node.records.close()
