"""The WebSockets of remote workers, and of the other nodes that have tasks for them (node/remote/gateway.py).

Only this project's programs use them, so they are not in the OpenAPI document."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import cast

from aiohttp import web

from oncekeeper.connection.discovery import WORKER
from oncekeeper.log.remote_calls import CALL_BYTES_MAX, LARGE_PATH
from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import ApiError, NodeApi
from oncekeeper.node.http.error_responses import response_to
from oncekeeper.node.http.requests import QUEUES, ROLE, WHO, reply
from oncekeeper.node.http.worker_log import WORKER_LOG
from oncekeeper.node.http_session import RELAY_BEAT_S, AiohttpLink
from oncekeeper.node.links import PACKET_BYTES_MAX, LinkBroken
from oncekeeper.node.operations.access import ADMIN
from oncekeeper.node.remote.relay_messages import RELAY_PATH
from oncekeeper.worker.remote_messages import PATH

CALL_S_MAX = 3600.0

Socket = Callable[[NodeApi, web.Request], Awaitable[web.StreamResponse]]


async def connect_worker(node: NodeApi, request: web.Request) -> web.StreamResponse:
    _check_worker(request)
    name = request[WHO]
    key = node.ledger.access[name] if name else None

    def is_allowed() -> bool:
        return key is None or (node.ledger.access.get(name) == key and not 0 < key.expires_ms <= wall_ms())

    socket = web.WebSocketResponse(max_msg_size=PACKET_BYTES_MAX, compress=False)
    await node.gateway.serve_worker(await accept(socket, request), request[QUEUES], is_allowed)
    return socket


async def connect_log(node: NodeApi, request: web.Request) -> web.StreamResponse:
    """Answers one call of ``POST /v1/log`` (oncekeeper/connection/request_socket.py)."""
    _check_worker(request)
    socket = web.WebSocketResponse(
        max_msg_size=CALL_BYTES_MAX + 1, compress=False, receive_timeout=CALL_S_MAX
    )
    link = await accept(socket, request)
    with suppress(LinkBroken):  # the worker sends its call again
        call = await link.receive()
        try:
            answer = reply(await request.app[WORKER_LOG].answer(call, request[QUEUES], request[WHO]))
        except Exception as error:  # noqa: BLE001 - it is answered and logged as for any request
            answer = response_to(error, request.method, request.path)
        await link.send(b"%d%b" % (answer.status, cast(bytes, answer.body)))
    return socket


def _check_worker(request: web.Request) -> None:
    if request[ROLE] not in (WORKER, ADMIN):
        raise ApiError(403, f"the role of this token is {request[ROLE]}; a worker needs the role {WORKER}")


async def connect_node(node: NodeApi, request: web.Request) -> web.StreamResponse:
    if request[ROLE] != ADMIN or request[WHO]:
        raise ApiError(403, "only the nodes of this cluster may use this route")
    socket = web.WebSocketResponse(max_msg_size=PACKET_BYTES_MAX, compress=False, heartbeat=RELAY_BEAT_S)
    await node.gateway.serve_node(await accept(socket, request))
    return socket


async def accept(socket: web.WebSocketResponse, request: web.Request) -> AiohttpLink:
    try:
        await socket.prepare(request)
    except web.HTTPBadRequest:
        raise ApiError(
            400,
            "Upgrade: this is no request for a WebSocket. A proxy must pass on the headers Upgrade and "
            "Connection, and speak HTTP/1.1 to the nodes",
            "Upgrade",
        ) from None
    except ConnectionError:  # usual while this node is busy, so it is not logged as a fault
        raise ApiError(400, "the other side has closed the connection before it got an answer") from None
    transport = request.transport
    return AiohttpLink(socket, transport.abort if transport is not None else lambda: None)


SOCKETS: tuple[tuple[str, str, Socket], ...] = (
    (PATH, "connect_worker", connect_worker),
    (LARGE_PATH, "connect_log", connect_log),
    (RELAY_PATH, "connect_node", connect_node),
)
"""The path, the name and the handler of each."""
