"""A node's WebSockets, when the node is so busy that the other side gives up."""

import asyncio
from types import SimpleNamespace

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from oncekeeper.chaos.harness.waiting import eventually_async
from oncekeeper.node.api import ApiError
from oncekeeper.node.http.requests import ROLE, WHO
from oncekeeper.node.http.workers import connect_worker
from oncekeeper.node.http_session import HttpSession
from oncekeeper.node.links import LinkBroken


def server_of(handler):
    app = web.Application()
    app.router.add_get("/", handler)
    return TestServer(app)


def test_a_ping_of_a_peer_that_has_gone_breaks_only_the_link():
    async def ping_and_go(request):
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        await socket.receive()
        await socket.ping()
        request.transport.close()
        return socket

    async def run():
        session = HttpSession("token")
        async with server_of(ping_and_go) as server:
            link = await session.connect(f"{server.host}:{server.port}", None, "/")
            await link.send(b"go")
            await eventually_async("the connection has ended", link._socket._writer.transport.is_closing)
            with pytest.raises(LinkBroken, match="closing transport"):
                await link.receive()
        await session.close()

    asyncio.run(run())


def test_a_worker_that_has_gone_before_its_answer_is_no_fault_of_the_node():
    raised = []

    async def too_late(request):
        request[ROLE] = "worker"
        request[WHO] = ""
        request.transport.close()
        with pytest.raises(Exception) as found:
            await connect_worker(node, request)
        raised.append(found.type)
        return web.Response()

    async def run():
        session = HttpSession("token")
        async with server_of(too_late) as server:
            with pytest.raises(LinkBroken):
                await session.connect(f"{server.host}:{server.port}", None, "/")
        await session.close()

    node = SimpleNamespace(gateway=SimpleNamespace(serve_worker=None))
    asyncio.run(run())
    assert set(raised) == {ApiError}
