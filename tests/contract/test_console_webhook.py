"""The console's webhook, with a real receiver on loopback."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from oncekeeper.console import store, watcher, webhook
from oncekeeper.console.access import Signer
from oncekeeper.console.node_client import NodeClient
from oncekeeper.console.server import ConsoleServer
from oncekeeper.console.store import Store
from tests.support.cli_server import serving

AWAY = "The nodes do not answer"
CALM: dict[str, Any] = {
    "tasks": {}, "held": 0, "fresh": True, "nodes": [], "partitions": [], "unreachable": [],
}  # fmt: skip


def nodes_that_say(status: dict[str, Any]) -> dict[str, Any]:
    return {
        "GET /v1/status": (200, status),
        "GET /v1/queues": (200, {"queues": []}),
        "GET /v1/errors": (200, {"errors": []}),
    }


@asynccontextmanager
async def receiving(take: Callable[[web.Request], Awaitable[web.Response]]) -> AsyncIterator[str]:
    """Yields the address of a receiver that calls ``take`` for each notice."""
    receiver = web.Application()
    receiver.router.add_post("/secret", take)
    async with TestServer(receiver) as server:
        yield str(server.make_url("/secret"))


def kept(file: Path) -> dict[str, str]:
    """What the console will remember after a restart."""
    console = Store(file)
    try:
        return console.told()
    finally:
        console.close()


async def test_what_was_told_is_not_taken_back_while_the_nodes_cannot_know_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Console and nodes start together. First no node answers, and then one that has no majority yet."""
    monkeypatch.setattr(webhook, "HOLD_MS", 0)
    monkeypatch.setattr(watcher, "IDLE_POLL_S", 0.01)
    file = tmp_path / "console.db"
    before = Store(file)
    before.put_told("suspects ", "1 task is in doubt, and a person must decide")
    before.close()
    told: list[tuple[str, str]] = []
    seen = asyncio.Event()

    async def take(request: web.Request) -> web.Response:
        notice = json.loads(await request.read())
        told.append((notice["state"], notice["title"]))
        if notice["kind"] in ("nodes", "quorum"):
            seen.set()
        return web.Response()

    with serving(nodes_that_say(CALM | {"fresh": False})) as node:
        async with receiving(take) as address:
            for port in (1, node.port):
                seen.clear()
                nodes = NodeClient([f"127.0.0.1:{port}"], "token", None)
                async with TestServer(
                    ConsoleServer(nodes, Signer("token"), "c", file=file, webhook=address).app()
                ):
                    await seen.wait()
                    await asyncio.sleep(0.1)  # "gone" would follow at once
    assert told == [("new", AWAY), ("new", "Less than half of the nodes work together")]


def test_a_full_disk_is_logged_and_does_not_end_the_webhook(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(store, "_SCHEMA", store._SCHEMA + "PRAGMA query_only = 1;")
    kept = Store(None)
    kept.put_told("cause c1", "12 dead letters")
    assert kept.told() == {}
    assert "could not store what was told" in caplog.text


async def test_a_receiver_that_was_away_is_told_later_and_nothing_is_told_twice(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(webhook, "HOLD_MS", 0)
    monkeypatch.setattr(webhook, "RETRY_S", 0.01)
    told: asyncio.Queue[dict[str, Any]] = asyncio.Queue()
    refusals = [500, 302]

    async def take(request: web.Request) -> web.Response:
        if refusals:
            return web.Response(status=refusals.pop(), headers={"Location": "/elsewhere"})
        told.put_nowait(json.loads(await request.read()))
        return web.Response(status=204)

    url = "https://ops.example/"
    file = tmp_path / "console.db"
    with serving(nodes_that_say(CALM)) as node:
        async with receiving(take) as address:
            for port, state in ((1, "new"), (node.port, "gone")):
                nodes = NodeClient([f"127.0.0.1:{port}"], "token", None)
                async with TestServer(
                    ConsoleServer(nodes, Signer("token"), "c", url, file, webhook=address).app()
                ):
                    notice = await told.get()
                    while bool(kept(file)) != (state == "new"):  # it is stored when the receiver has answered
                        await asyncio.sleep(0.01)
                assert (notice["state"], notice["title"], notice["url"]) == (state, AWAY, url)
            assert told.empty()
    assert "the webhook at 127.0.0.1 did not take a notice: it answered 500" in caplog.text
    assert "/secret" not in caplog.text
