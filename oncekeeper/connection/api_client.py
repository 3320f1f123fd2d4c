"""Sends requests to the HTTP API of the nodes. The client, the command line and the test harness use it.

It uses ``http.client`` and not a client library, because a program that submits tasks should start quickly.
Connections are kept for the next requests.

``http.client`` reads headers with the parser for e-mail, which takes longer than all the rest of a submit. So this
module writes requests itself, and reads the short answers that nodes give. ``http.client`` makes the connections,
and reads all other answers, such as those of some proxies. A busy client turns its connections into WebSockets
for its submits (request_socket.py).
"""

from __future__ import annotations

import http.client
import io
import os
import re
import socket
import ssl
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from typing import Any, NamedTuple, cast

import msgspec

from oncekeeper.connection import request_socket
from oncekeeper.connection.proxies import OF_BALANCER, is_of_node, proxy_text, tls_advice, unused_proxy
from oncekeeper.connection.watched_socket import NodeSilent, WatchedSocket
from oncekeeper.errors import ClusterUnreachable, Refused, UnknownTask
from oncekeeper.host.systems import IS_POSIX, is_held, is_readable
from oncekeeper.message.decoding_errors import UNDECODABLE

IDLE_MAX = 20  # connections to each node that are kept
SILENT_S = 1.0
"""If a node takes longer to accept a connection, the others are asked first. Its machine may be gone.
The same holds if it is silent for so long after a submit, and as long again after a question about its health."""

# A load balancer may choose a dead node many times in a row, until its own checks notice.
BALANCED_TRIES = 40
BALANCED_PAUSE_S = 0.01

SOCKET_AFTER = 16
"""After this many small submits to a node, they go through WebSockets."""
SOCKET_AGAIN_AFTER = 10_000
"""The same after a WebSocket was refused, by a proxy or by an older release."""

_SUBMIT = "POST", "/v1/tasks", "application/x-ndjson"
_OF_SUBMITS = _SUBMIT, ("GET", "/v1/handlers", "application/json")
"""Only these requests leave a silent node early. It carries them out later, when another change may be outdated."""
_NEW_ROUTES = ("/v1/broker/", "/v1/streams/")  # during an upgrade, only some nodes have them
_NO_SOCKET = (400, 403, 404, 405, 426)  # a request for a WebSocket would get the same answer again
_FIRST_BYTES = 16 * 1024
_SENT_BYTES = 64 * 1024
_decode = msgspec.json.Decoder(dict[str, Any]).decode
_PATH = re.compile(r"[!-~]+")
_HEAD = re.compile(rb"HTTP/1\.1 ([2-5]\d\d) .*?\r\n\r\n", re.DOTALL)
_LENGTH = re.compile(rb"\r\ncontent-length: (\d{1,7})\r\n")
_NOT_PLAIN = re.compile(rb"\n(?:transfer-encoding:|connection:(?! keep-alive\r))")


class NoReply(Exception):
    """A node did not answer. ``cause`` says why; ``was_sent``: the node may have carried out the request."""

    def __init__(self, cause: Exception, was_sent: bool) -> None:
        super().__init__(str(cause) or type(cause).__name__)
        self.cause = cause
        self.was_sent = was_sent


class _SlowHandshake(TimeoutError):
    """The node's machine has accepted the connection, but the node has not answered."""


class _TlsConnection(http.client.HTTPConnection):
    """Its handshake has a timeout of its own. The kernel accepts a connection at once, but a busy node takes as
    long for a handshake as for an answer."""

    default_port = http.client.HTTPS_PORT

    def __init__(self, node: str, timeout_s: float, handshake_s: float, tls: ssl.SSLContext) -> None:
        super().__init__(node, timeout=timeout_s)
        self._handshake_s = max(handshake_s, timeout_s)
        self._tls = tls

    def connect(self) -> None:
        super().connect()
        self.sock.settimeout(self._handshake_s)
        try:
            self.sock = self._tls.wrap_socket(self.sock, server_hostname=self.host)
        except TimeoutError:
            raise _SlowHandshake(f"no answer to the TLS handshake within {self._handshake_s:g} s") from None


class Reply(NamedTuple):
    status: int
    content: bytes

    def document(self, float_hook: Callable[[str], Any] | None = None) -> dict[str, Any]:
        """Returns the answer. Raises ValueError if it is no JSON object."""
        try:
            if float_hook is None:
                return _decode(self.content)
            return msgspec.json.Decoder(dict[str, Any], float_hook=float_hook).decode(self.content)
        except UNDECODABLE as error:
            raise ValueError(f"answered {self.status}, and no JSON object: {error}") from error

    def refusal(self) -> dict[str, Any]:
        """Returns the answer; an empty one if it is no JSON object."""
        try:
            return self.document()
        except ValueError:
            return {}


def was_not_carried_out(status: int, answer: Mapping[str, Any]) -> bool:
    """Whether an answer with a status of 500 or more proves that the request had no effect.

    Only a node's own 503 does, which we know by its fields. A proxy such as Envoy also answers 503 if it loses its
    connection after it has passed the request on.
    """
    return status == 503 and is_of_node(answer) and not answer.get("unknown")


def refusal_of(status: int, answer: dict[str, Any], was_sent_before: bool) -> Refused:
    """Returns the error for an answer with a status from 400 to 499."""
    text = str(answer.get("error") or answer)
    if was_sent_before:
        # Such as "nothing to retry", because our own first request has retried it. Or a proxy refuses the second
        # try because it has too many requests.
        text += "; but this request was sent before and got no answer, so it may have been carried out"
        answer["unknown"] = True
    return (UnknownTask if status == 404 else Refused)(text, status, answer.get("field"), answer)


def _why_none_listens(directory: str) -> str:
    with suppress(OSError):  # only the cluster's user may open the lock
        if IS_POSIX and is_held(os.path.join(directory, "supervisor.lock")):
            return (
                f"no node of the cluster in {directory} answers, but its supervisor runs: ask again. "
                "If a node stays down, as with --no-restart: oncekeeper cluster start NODE"
            )
    return f"the cluster in {directory} is stopped. To start it: oncekeeper cluster up"


class ApiClient:
    """Asks the nodes of a cluster. Safe for threads; a forked child must make its own."""

    def __init__(
        self, addresses: Sequence[str], token: str, tls: ssl.SSLContext | None = None, name: str = ""
    ) -> None:
        """``addresses``: HOST:PORT of each node. ``tls`` checks their certificates; None if they use HTTP without
        TLS. ``name``: of the cluster, for errors."""
        self.addresses = list(addresses)
        self.float_hook: Callable[[str], Any] | None = None  # reads the numbers in answers, as in msgspec
        self.is_balanced = False
        """Whether the only address may be a load balancer's. Then a request that fails at once is tried again."""
        self._first = 0  # the node that answered last
        self._token = token
        self._tls = tls
        self._name = name
        self._idle: dict[str, list[http.client.HTTPConnection]] = {}
        self._idle_sockets: dict[str, list[http.client.HTTPConnection]] = {}
        self._until_socket: dict[str, int] = {}  # submits, by node

    def ask(
        self,
        method: str,
        path: str,
        body: bytes | None = None,
        *,
        kind: str = "application/json",
        timeout_s: float,
        connect_s: float,
        on_lost: Callable[[str], None] = lambda node: None,
        large_path: str = "",
    ) -> dict[str, Any]:
        """Returns the JSON answer of the first node that can serve the request.

        Each node is tried once, even if the one before may have carried out the request: all requests of this API
        can safely be repeated. Raises Refused or UnknownTask if a node answers so. Raises ClusterUnreachable if no
        node can serve it; its ``maybe`` is set if a node may have carried out the request. ``on_lost`` gets each
        node that has failed and may have done so. ``large_path``: of a WebSocket that takes the request if a proxy
        refuses its size.
        """
        failures: list[str] = []
        maybe = False
        refusals = 0
        is_told_by_node = False
        # Read it once: if another thread changed it between two turns, a node would be skipped.
        first = self._first
        count = len(self.addresses)
        at_first_s = min(connect_s, SILENT_S) if count > 1 else connect_s
        turns = [((first + turn) % count, at_first_s) for turn in range(count)]
        spare_tries = BALANCED_TRIES - 1 if self.is_balanced else 0
        fails_at_once = False
        watched_turns = count if count > 1 and (method, path.partition("?")[0], kind) in _OF_SUBMITS else 0
        hurried = set(
            self.addresses if count > 1 else ()
        )  # nodes that are left if their TLS handshake is slow
        while turns or (fails_at_once and spare_tries):
            if not turns:
                time.sleep(BALANCED_PAUSE_S)
                spare_tries -= 1
                refusals = 0
                failures.clear()
                turns.append((first, connect_s))
            number, wait_s = turns.pop(0)
            node = self.addresses[number]
            is_watched = watched_turns > 0
            watched_turns -= 1
            handshake_s = wait_s if node in hurried else timeout_s
            hurried.discard(node)
            try:
                reply = self._ask_node(
                    node, method, path, body, kind, timeout_s, wait_s, handshake_s, is_watched
                )
                if reply.status == 413 and large_path and body and not is_of_node(reply.refusal()):
                    reply = self._ask_large(node, large_path, body, timeout_s, wait_s) or reply
            except NoReply as error:
                if wait_s < connect_s and not error.was_sent and isinstance(error.cause, TimeoutError):
                    turns.append((number, connect_s))
                    continue
                fails_at_once = not error.was_sent and not isinstance(error.cause, TimeoutError)
                maybe |= error.was_sent
                if error.was_sent:
                    on_lost(node)
                is_hurried = isinstance(error.cause, _SlowHandshake) and handshake_s < timeout_s
                # Such a node gets its whole time if no other node answers.
                if is_hurried or isinstance(error.cause, NodeSilent):
                    turns.append((number, connect_s))
                    continue
                refusals += isinstance(error.cause, ConnectionRefusedError)
                failures.append(f"{node}: {error}{self._hint(node, error)}")
                continue
            fails_at_once = False
            try:
                answer = reply.document(self.float_hook)
            except ValueError as error:
                text = proxy_text(reply.status) if reply.status >= 400 else str(error)
                if reply.status < 500:
                    unknown = {"unknown": True} if maybe and method != "GET" else None
                    raise Refused(f"{node}: {text}", reply.status, answer=unknown) from error
                answer = {"error": text}
                fails_at_once = reply.status in (502, 503)
            if reply.status < 400:
                self._first = number
                return answer
            text = str(answer.get("error") or answer)
            if reply.status >= 500:
                is_told_by_node |= is_of_node(answer)
                if not was_not_carried_out(reply.status, answer):
                    maybe = True
                    on_lost(node)
                failures.append(f"{node}: {text}")
                continue
            if reply.status == 404 and turns and path.startswith(_NEW_ROUTES):
                failures.append(f"{node}: its release is too old")
                continue
            self._first = number
            raise refusal_of(reply.status, answer, maybe and method != "GET")
        text = f"no node of {self._name} can serve this ({'; '.join(failures)})"
        if refusals == count and os.path.isabs(self._name):
            text = _why_none_listens(self._name)
        elif refusals == count:
            text = (
                f"no node of {self._name} can serve this: each refuses the connection. The cluster is stopped, "
                "or its addresses are others"
            )
        unreachable = ClusterUnreachable(text)
        unreachable.maybe = maybe
        unreachable._is_told_by_node = is_told_by_node
        raise unreachable

    def ask_one(
        self,
        node: str,
        method: str,
        path: str,
        body: bytes | None = None,
        *,
        kind: str = "application/json",
        timeout_s: float,
        connect_s: float,
    ) -> Reply:
        """Sends one request to one node, once. Raises NoReply."""
        return self._ask_node(node, method, path, body, kind, timeout_s, connect_s, timeout_s, False)

    def _is_alive(self, node: str) -> bool:
        try:
            self.ask_one(node, "GET", "/v1/health", timeout_s=SILENT_S, connect_s=SILENT_S)
        except NoReply as error:  # a node that stops refuses connections, but still answers its requests
            return not isinstance(error.cause, TimeoutError)
        return True

    def _ask_node(
        self,
        node: str,
        method: str,
        path: str,
        body: bytes | None,
        kind: str,
        timeout_s: float,
        connect_s: float,
        handshake_s: float,
        is_watched: bool,
    ) -> Reply:
        is_submit = body and (method, path, kind) == _SUBMIT and len(body) <= request_socket.SUBMIT_BYTES_MAX
        idle = self._idle_sockets.setdefault(node, [])
        request = b""
        if not (is_submit and (connection := _open_one(idle) or self._new_socket(node, connect_s))):
            idle = self._idle.setdefault(node, [])
            request = self._request(node, method, path, body, kind)
            connection = _open_one(idle) or self._connect(node, connect_s, handshake_s)
        sock = connection.sock
        if is_watched and timeout_s > SILENT_S:
            sock = WatchedSocket(sock, timeout_s, lambda: self._is_alive(node))
            timeout_s = SILENT_S
        try:
            if connection.sock.gettimeout() != timeout_s:
                connection.sock.settimeout(timeout_s)
            if request:
                reply, stays_open = _exchange(sock, method, request)
            else:
                status, content, stays_open = request_socket.exchange(sock, body or b"")
                reply = Reply(status, content)
        except (OSError, http.client.HTTPException) as error:
            connection.close()
            raise NoReply(error, was_sent=True) from error
        if stays_open and len(idle) < IDLE_MAX:
            idle.append(connection)
        else:
            connection.close()
        return reply

    def _new_socket(self, node: str, timeout_s: float) -> http.client.HTTPConnection | None:
        """Counts a submit. Turns an idle connection into a WebSocket, if the time for that has come."""
        left = self._until_socket[node] = self._until_socket.get(node, SOCKET_AFTER) - 1
        if left >= 0 or (connection := _open_one(self._idle.get(node, []))) is None:
            return None
        connection.sock.settimeout(timeout_s)
        request = self._request(node, "GET", request_socket.SUBMITS_PATH, None, "")
        with suppress(OSError):
            if request_socket.upgrade(connection.sock, request) == request_socket.OPENED:
                return connection
        connection.close()
        self._until_socket[node] = SOCKET_AGAIN_AFTER
        return None

    def _ask_large(
        self, node: str, path: str, body: bytes, timeout_s: float, connect_s: float
    ) -> Reply | None:
        """Returns None if the proxy or the node has no such WebSocket. Raises NoReply."""
        request = self._request(node, "GET", path, None, "")
        with closing(self._connect(node, connect_s, timeout_s)) as connection:
            connection.sock.settimeout(timeout_s)
            try:
                if (status := request_socket.upgrade(connection.sock, request)) in _NO_SOCKET:
                    return None
                if status != request_socket.OPENED:
                    raise ConnectionError(f"the WebSocket could not be opened: HTTP {status}")
                status, content, _ = request_socket.exchange(connection.sock, body)
            except OSError as error:
                raise NoReply(error, was_sent=True) from error
        return Reply(status, content)

    def _request(self, node: str, method: str, path: str, body: bytes | None, kind: str) -> bytes:
        """Returns head and body in one piece, so that the node wakes only once. Raises NoReply if the path or the
        token would break the head."""
        if not _PATH.fullmatch(path):
            raise NoReply(ValueError(f"a path must be ASCII without spaces, not {path!r}"), was_sent=False)
        if not (self._token.isascii() and self._token.isprintable()):
            raise NoReply(ValueError("the token must be one line of printable ASCII"), was_sent=False)
        host = node if node.isascii() else node.encode("idna").decode()
        head = f"{method} {path} HTTP/1.1\r\nHost: {host}\r\nAuthorization: Bearer {self._token}\r\n"
        head += "Accept-Encoding: identity\r\n"
        if body is not None:
            head += f"Content-Type: {kind}\r\nContent-Length: {len(body)}\r\n"
        elif method in ("POST", "PUT"):
            head += "Content-Length: 0\r\n"
        return b"%b\r\n%b" % (head.encode(), body or b"")

    def _connect(self, node: str, timeout_s: float, handshake_s: float) -> http.client.HTTPConnection:
        if self._tls is None:
            connection = http.client.HTTPConnection(node, timeout=timeout_s)
        else:
            connection = _TlsConnection(node, timeout_s, handshake_s, self._tls)
        try:
            connection.connect()
        except (OSError, http.client.HTTPException) as error:
            connection.close()
            raise NoReply(error, was_sent=False) from error
        return connection

    def _hint(self, node: str, error: NoReply) -> str:
        cause = error.cause
        if isinstance(cause, ssl.SSLCertVerificationError):
            return "; its certificate must come from the cluster's ca.pem (ONCEKEEPER_CA)" + OF_BALANCER
        if isinstance(cause, ssl.SSLError):
            return f"; {tls_advice(cause)}"
        if self._tls is None and isinstance(cause, http.client.RemoteDisconnected | ConnectionResetError):
            return "; does it speak https://? Then name it so, and its ca.pem in ONCEKEEPER_CA"
        unused = "" if error.was_sent else unused_proxy(node, self._tls is not None)
        return unused and f"; {unused}"

    def close(self) -> None:
        """Closes idle connections. Requests that are under way end as usual."""
        for idle in (self._idle, self._idle_sockets):
            while idle:
                for connection in idle.popitem()[1]:
                    connection.close()


def _exchange(sock: socket.socket, method: str, request: bytes) -> tuple[Reply, bool]:
    """Sends a request, and returns as ``_read_reply``."""
    try:
        # In pieces, because the timeout holds for a whole call of sendall, and the link may be slow.
        for at in range(0, len(request), _SENT_BYTES):
            sock.sendall(request[at : at + _SENT_BYTES])
    except ConnectionError, ssl.SSLEOFError:
        return _read_reply(sock, method)[0], False  # a server may refuse a request without reading all of it
    return _read_reply(sock, method)


def _read_reply(sock: socket.socket, method: str) -> tuple[Reply, bool]:
    """Returns the answer, and whether the connection can be used again."""
    first = sock.recv(_FIRST_BYTES)
    if head := _HEAD.match(first):
        headers = head[0].lower()
        content = first[head.end() :]
        length = _LENGTH.search(headers)
        if length and int(length[1]) == len(content) and not _NOT_PLAIN.search(headers):
            return Reply(int(head[1]), content), True
    with http.client.HTTPResponse(cast(socket.socket, _Answer(first, sock)), method=method) as response:
        response.begin()
        return Reply(response.status, response.read()), not response.will_close


class _Answer(io.RawIOBase):
    """Wraps a socket whose ``first`` bytes were read already, and returns them again."""

    def __init__(self, first: bytes, sock: socket.socket) -> None:
        self._first = io.BytesIO(first)
        self._sock = sock

    def makefile(self, mode: str) -> io.BufferedReader:
        return io.BufferedReader(self)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        return self._first.readinto(buffer) or self._sock.recv_into(buffer)


def _open_one(idle: list[http.client.HTTPConnection]) -> http.client.HTTPConnection | None:
    """Takes a connection that the node has not closed meanwhile; None if there is none."""
    while idle:
        try:
            connection = idle.pop()
        except IndexError:
            break  # another thread was faster
        if not is_readable(connection.sock.fileno()):
            return connection
        connection.close()
    return None
