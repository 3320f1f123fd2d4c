"""The WebSockets through which busy clients submit (oncekeeper/connection/request_socket.py).

Each message is checked, stored, answered and counted as a ``POST /v1/tasks``. The token is checked again for each,
because a key may have been revoked since the connection was made.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, cast

import msgspec
from aiohttp import WSMsgType, web

from oncekeeper.connection.request_socket import SUBMIT_BYTES_MAX
from oncekeeper.node.api import NodeApi
from oncekeeper.node.http.error_responses import response_to
from oncekeeper.node.http.requests import Route
from oncekeeper.node.http.submit import NDJSON, Origin, submit_body
from oncekeeper.node.http.workers import accept

CLOSE_S = 0.05  # our client does not answer a closing frame

_encode = msgspec.json.Encoder().encode


class SubmitSockets:
    """``admit`` gets the header Authorization. It returns ``Origin.who``, or raises unless ``route`` is allowed."""

    def __init__(self, node: NodeApi, route: Route, admit: Callable[[str], str]) -> None:
        self._node = node
        self._route = route
        self._admit = admit
        self._idle: set[asyncio.Task[Any]] = set()
        self._is_closed = False

    async def serve(self, request: web.Request) -> web.StreamResponse:
        authorization = request.headers.get("Authorization", "")
        task = asyncio.current_task()
        assert task is not None
        origin = Origin(self._admit(authorization), request.remote, request.headers.get("User-Agent", ""))
        socket = web.WebSocketResponse(timeout=CLOSE_S, max_msg_size=SUBMIT_BYTES_MAX + 1, compress=False)
        await accept(socket, request)
        node = self._node
        route = self._route
        app = request.app
        status = 200
        with suppress(ConnectionError):  # the client has gone
            while not self._is_closed and status != 401:
                self._idle.add(task)
                try:
                    message = await socket.receive()
                finally:
                    self._idle.remove(task)
                if message.type is not WSMsgType.BINARY:
                    break
                began = time.perf_counter()
                try:
                    self._admit(authorization)
                    status = 200
                    content = _encode(await submit_body(node, app, message.data, NDJSON, origin))
                except Exception as error:  # noqa: BLE001 - it is answered and logged as for any request
                    refusal = response_to(error, route.method, route.path)
                    status = refusal.status
                    content = cast(bytes, refusal.body)
                node.counts.answered(route.name, status, time.perf_counter() - began)
                await socket.send_bytes(b"%d%b" % (status, content))
        return socket

    async def close(self, _: web.Application) -> None:
        """Closes the idle connections now, and the others after their answers."""
        self._is_closed = True
        for task in self._idle:
            task.cancel()
