"""The WebSockets of remote workers, and of the other nodes that have tasks for them (node/remote/gateway.py).

Only this project's programs use them, so they are not in the OpenAPI document."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from aiohttp import web

from oncekeeper.connection.discovery import WORKER
from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import ApiError, NodeApi
from oncekeeper.node.http.requests import QUEUES, ROLE, WHO
from oncekeeper.node.http_session import RELAY_BEAT_S, AiohttpLink
from oncekeeper.node.links import PACKET_BYTES_MAX
from oncekeeper.node.operations.access import ADMIN
from oncekeeper.node.remote.relay_messages import RELAY_PATH
from oncekeeper.worker.remote_messages import PATH

Socket = Callable[[NodeApi, web.Request], Awaitable[web.StreamResponse]]


async def connect_worker(node: NodeApi, request: web.Request) -> web.StreamResponse:
    if request[ROLE] not in (WORKER, ADMIN):
        raise ApiError(403, f"the role of this token is {request[ROLE]}; a worker needs the role {WORKER}")
    name = request[WHO]
    key = node.ledger.access[name] if name else None

    def is_allowed() -> bool:
        return key is None or (node.ledger.access.get(name) == key and not 0 < key.expires_ms <= wall_ms())

    socket = web.WebSocketResponse(max_msg_size=PACKET_BYTES_MAX, compress=False)
    await node.gateway.serve_worker(await _link(socket, request), request[QUEUES], is_allowed)
    return socket


async def connect_node(node: NodeApi, request: web.Request) -> web.StreamResponse:
    if request[ROLE] != ADMIN or request[WHO]:
        raise ApiError(403, "only the nodes of this cluster may use this route")
    socket = web.WebSocketResponse(max_msg_size=PACKET_BYTES_MAX, compress=False, heartbeat=RELAY_BEAT_S)
    await node.gateway.serve_node(await _link(socket, request))
    return socket


async def _link(socket: web.WebSocketResponse, request: web.Request) -> AiohttpLink:
    try:
        await socket.prepare(request)
    except ConnectionError:  # usual while this node is busy, so it is not logged as a fault
        raise ApiError(400, "the other side has closed the connection before it got an answer") from None
    transport = request.transport
    return AiohttpLink(socket, transport.abort if transport is not None else lambda: None)


SOCKETS: tuple[tuple[str, str, Socket], ...] = (
    (PATH, "connect_worker", connect_worker),
    (RELAY_PATH, "connect_node", connect_node),
)
"""The path, the name and the handler of each."""
