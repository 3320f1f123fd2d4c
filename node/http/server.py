"""The HTTP server of a node. It uses aiohttp and runs on the node's event loop.

- A request must have the cluster's token, that of a role, or the key of a person or program. The server compares
  them in constant time. With a personal key, the key's owner is recorded as the author of a change, whatever the
  request says.
- Its Host header must name this node. Otherwise a web page could reach the node through a user's browser, after
  it has changed the address of its own name to loopback (DNS rebinding). For the same reason no answer has a CORS
  header.
- The size of a request is limited before it is read.
- With TLS the server shows this node's certificate. Clients need none. If a client shows one, it must be that of
  a node of this cluster.
"""

from __future__ import annotations

import asyncio
import hmac
import socket
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from functools import cache, partial

from aiohttp import web, web_app

from oncekeeper.connection import request_socket
from oncekeeper.connection.discovery import ROLES, WORKER, role_and_queues, role_token
from oncekeeper.diskless.questions import ApiRequest
from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import ApiError, NodeApi, Unavailable
from oncekeeper.node.cluster.addresses import Address, is_loopback
from oncekeeper.node.cluster.tls import NodeTls
from oncekeeper.node.http.broker import RELAY
from oncekeeper.node.http.error_responses import response_to
from oncekeeper.node.http.requests import (
    BLOCKS,
    HEALTH,
    QUEUES,
    REFUSED,
    ROLE,
    WHO,
    HandlerSignature,
    Route,
    reply,
)
from oncekeeper.node.http.routes import ROUTES
from oncekeeper.node.http.runs import RECORD_WATCH
from oncekeeper.node.http.submit import FIRSTS, post_tasks
from oncekeeper.node.http.submit_sockets import SubmitSockets
from oncekeeper.node.http.worker_log import WORKER_LOG
from oncekeeper.node.http.workers import SOCKETS
from oncekeeper.node.operations.access import ADMIN, holder_of
from oncekeeper.node.operations.broadcast_relay import BroadcastRelay
from oncekeeper.node.operations.first_tasks import FirstTasks
from oncekeeper.node.operations.submit import IdBlocks
from oncekeeper.node.operations.worker_log import LogForWorkers
from oncekeeper.node.views.runs.record_watch import RecordWatch
from oncekeeper.raft.transport.listener import Listener, StrangerLimits
from oncekeeper.text.cutting import quoted

STRANGERS = StrangerLimits(unheard_ms=5000, heard_ms=5000)
STOP_S = 2.0  # how long a stopping server lets answers finish
_signature_of = cache(HandlerSignature)  # reading the types of all routes is most of a server's start


class HttpServer:
    def __init__(
        self,
        node: NodeApi,
        address: Address,
        token: str,
        also_hosts: frozenset[str] = frozenset(),
        tls: NodeTls | None = None,
    ) -> None:
        """``also_hosts``: other names under which clients reach this node (a proxy, a container's name)."""
        self._tls = tls
        self._node = node
        self._token = token
        # Bytes, because compare_digest refuses text beyond ASCII with an error of its own.
        self._roles = {ADMIN: token.encode()} | {role: role_token(token, role).encode() for role in ROLES}
        self._address = address
        self._hosts = also_hosts | {address.host, "localhost"}
        self._runner: web.AppRunner | None = None
        self._listener: Listener | None = None

    async def start(self, listens: bool = True) -> int:
        """Starts to listen, and returns the port. Port 0 of the address means any free one.
        Raises OSError if the port is taken. Without ``listens``, only ``answer`` reaches the server."""
        app = self._app()
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=STOP_S if listens else 0.05)
        await runner.setup()
        if not listens:
            self._runner = runner
            return 0
        assert runner.server is not None
        context = self._tls.http_server if self._tls else None

        def refused(reason: str) -> None:
            app[REFUSED][reason] += 1

        listener = Listener(runner.server, refused, STRANGERS, context)
        try:
            port = await listener.start(self._address.host, self._address.port)
        except OSError:
            await runner.cleanup()
            raise
        self._runner = runner
        self._listener = listener
        return port

    def new_protocol(self) -> asyncio.Protocol | None:
        """Returns what serves a connection that somebody else has accepted; None unless the server runs."""
        server = None if self._runner is None else self._runner.server
        return None if server is None else server()

    async def answer(self, request: ApiRequest) -> tuple[int, bytes]:
        """Returns status and content of the answer to a request that came through the database. It goes through
        the same parser, limits and rights as any other. Raises OSError."""
        if self._runner is None or self._runner.server is None:
            raise ConnectionError("this node stops")
        loop = asyncio.get_running_loop()
        body = request.body or b""
        answer = bytearray()
        head = (
            f"{request.method} {request.path} HTTP/1.0\r\nHost: localhost\r\nContent-Type: {request.kind}\r\n"
            f"Authorization: Bearer {request.token or self._token}\r\nContent-Length: {len(body)}\r\n\r\n"
        )
        ours, theirs = socket.socketpair()
        with closing(ours):
            ours.setblocking(False)
            await loop.connect_accepted_socket(self._runner.server, theirs)
            with suppress(ConnectionError):  # it may refuse a request without reading all of it
                await loop.sock_sendall(ours, head.encode() + body)
            while more := await loop.sock_recv(ours, 1 << 16):
                answer += more
        if not answer:
            raise ConnectionError("the request has ended without an answer")
        return int(answer[9:12]), bytes(answer.partition(b"\r\n\r\n")[2])

    async def stop(self) -> None:
        if self._listener is not None:
            self._listener.close()
        if self._runner is not None:
            await self._runner.cleanup()
            self._runner = None
            # This private cache of aiohttp would keep the node and its ledger in memory. That matters to a console
            # or program that builds one stand-in after the other (node/diskless/stand_in.py).
            with suppress(AttributeError):
                web_app._cached_build_middleware.cache_clear()

    def _app(self) -> web.Application:
        app = web.Application(middlewares=[self._guard])
        app[REFUSED] = self._tls.http_refused if self._tls else Counter()
        app[BLOCKS] = IdBlocks()
        app[FIRSTS] = FirstTasks(self._node)
        app[WORKER_LOG] = LogForWorkers(self._node)
        app[RECORD_WATCH] = RecordWatch(self._node)
        app[RELAY] = BroadcastRelay(self._node)
        app.on_shutdown.append(lambda app: app[RELAY].close())
        for route in ROUTES:
            serve = self._serve(route)
            app.router.add_route(route.method, route.path, serve, name=route.name)
            if route.path == HEALTH:
                app.router.add_route("HEAD", route.path, serve)  # some load balancers use HEAD
            elif route.handler is post_tasks:
                sockets = SubmitSockets(self._node, route, partial(self._admit, route.may))
                app.router.add_route(
                    "GET", request_socket.SUBMITS_PATH, sockets.serve, name="connect_submits"
                )
                app.on_shutdown.append(sockets.close)
        for path, name, talk in SOCKETS:
            app.router.add_route("GET", path, partial(talk, self._node), name=name)
        return app

    def _serve(self, route: Route) -> Callable[[web.Request], Awaitable[web.Response]]:
        signature = _signature_of(route)

        async def serve(request: web.Request) -> web.Response:
            if route.path != HEALTH:
                _check_role(request[ROLE], route.may)
            arguments = await signature.read(self._node, request)
            if route.needs_handlers:
                await self._node.until_handlers_are_known()
            return reply(await route.handler(**arguments))

        return serve

    @web.middleware
    async def _guard(
        self, request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        began = time.perf_counter()
        response = await self._answer(request, handler)
        route = request.match_info.route.name or "none"
        if isinstance(response, web.WebSocketResponse):
            return response  # its time is that of the whole connection
        self._node.counts.answered(route, response.status, time.perf_counter() - began)
        if self._listener is not None and self._listener.is_stranger(request.transport):
            # The listener allows only a limited number of connections without a token. Close each after one
            # answer, so that it frees its place.
            response.force_close()
        return response

    async def _answer(
        self, request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        try:
            self._check_host(request.headers.get("Host", ""))
            request[WHO] = ""
            if request.path != HEALTH:
                request[WHO], role = self._holder_of(request.headers.get("Authorization", ""))
                request[ROLE], request[QUEUES] = role_and_queues(role)
                if self._listener is not None:
                    self._listener.proven(request.transport)
            return await handler(request)
        except Exception as error:  # noqa: BLE001 - a bug must end only this request, not the node; it is logged
            return response_to(error, request.method, request.path)

    # --- who asks -------------------------------------------------------------------------------------------------

    def _check_host(self, host: str) -> None:
        is_ipv6 = host.startswith("[") and "]" in host
        name = host.partition("]")[0].strip("[") if is_ipv6 else host.partition(":")[0]
        if name in self._hosts or is_loopback(name):
            return
        raise ApiError(400, f"Host: {quoted(name)} is not a name of this node", "Host")

    def _admit(self, may: str, authorization: str) -> str:
        who, role = self._holder_of(authorization)
        _check_role(role_and_queues(role)[0], may)
        return who

    def _holder_of(self, authorization: str) -> tuple[str, str]:
        """Returns the person or program that has this token, and its role with its queues (``role_text``). The
        tokens of roles belong to nobody."""
        scheme, _, given = authorization.partition(" ")
        text = given.strip()
        if scheme.lower() == "bearer":
            token = text.encode(errors="replace")
            for role, right in self._roles.items():
                if hmac.compare_digest(token, right):
                    return "", role
            if text.startswith(f"{WORKER}/") and text.isascii():
                role = text.rpartition("/")[0]
                right = role_token(self._token, *role_and_queues(role)).encode()
                if hmac.compare_digest(token, right):
                    return "", role
            access = self._node.ledger.access
            if name := holder_of(access, text, wall_ms()):
                return name, access[name].role
            if "." in text and "/" not in text and not self._node.takes_work:
                # It may be the key of somebody whom this node does not know yet, because it has just started.
                raise Unavailable("this node does not know yet who may use the cluster: ask another one")
        raise ApiError(
            401, "Authorization: must be 'Bearer TOKEN' with this cluster's token", "Authorization"
        )


def _check_role(role: str, may: str) -> None:
    """Raises ApiError unless the role has one of the rights in ``may``."""
    if role != ADMIN and set(may.split()).isdisjoint(ROLES.get(role, ())):
        needed = " or ".join([*may.split(), ADMIN])
        raise ApiError(403, f"the role of this token is {role}; this needs {needed}")
