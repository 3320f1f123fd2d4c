"""Sends requests to the HTTP API of the nodes. The client, the command line and the test harness use it.

It uses ``http.client`` and not a client library, because a program that submits tasks should start quickly.
Connections are kept for the next requests.
"""

from __future__ import annotations

import http.client
import ssl
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import msgspec

from oncekeeper.errors import ClusterUnreachable, Refused, UnknownTask
from oncekeeper.host.systems import is_readable

IDLE_MAX = 20  # connections to each node that are kept
SILENT_S = 1.0
"""If a node takes longer to accept a connection, the others are asked first. Its machine may be gone."""


class NoReply(Exception):
    """A node did not answer. ``cause`` says why; ``was_sent``: the node may have carried out the request."""

    def __init__(self, cause: Exception, was_sent: bool) -> None:
        super().__init__(str(cause) or type(cause).__name__)
        self.cause = cause
        self.was_sent = was_sent


class Reply(NamedTuple):
    status: int
    content: bytes

    def document(self, float_hook: Callable[[str], Any] | None = None) -> dict[str, Any]:
        """Returns the answer. Raises ValueError if it is no JSON object."""
        try:
            return msgspec.json.Decoder(dict[str, Any], float_hook=float_hook).decode(self.content)
        except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
            raise ValueError(f"answered {self.status}, and no JSON object: {error}") from error


class ApiClient:
    """Asks the nodes of a cluster. Safe for threads; a forked child must make its own."""

    def __init__(
        self, addresses: Sequence[str], token: str, tls: ssl.SSLContext | None = None, name: str = ""
    ) -> None:
        """``addresses``: HOST:PORT of each node. ``tls`` checks their certificates; None if they use HTTP without
        TLS. ``name``: of the cluster, for errors."""
        self.addresses = list(addresses)
        self.float_hook: Callable[[str], Any] | None = None  # reads the numbers in answers, as in msgspec
        self._first = 0  # the one that answered last
        self._headers = {"Authorization": f"Bearer {token}"}
        self._tls = tls
        self._name = name
        self._idle: dict[str, list[http.client.HTTPConnection]] = {}

    def ask(
        self,
        method: str,
        path: str,
        body: bytes | None = None,
        *,
        kind: str = "application/json",
        timeout_s: float,
        connect_s: float,
    ) -> dict[str, Any]:
        """Returns the JSON answer of the first node that can serve the request.

        Each node is tried once, even if the one before may have carried out the request: all requests of this API
        can safely be repeated. Raises Refused or UnknownTask if a node answers so. Raises ClusterUnreachable if no
        node can serve it; its ``maybe`` is set if a node may have carried out the request.
        """
        failures: list[str] = []
        maybe = False
        # Read it once: if another thread changed it between two turns, a node would be skipped.
        first, count = self._first, len(self.addresses)
        at_first_s = min(connect_s, SILENT_S) if count > 1 else connect_s
        turns = deque(((first + turn) % count, at_first_s) for turn in range(count))
        while turns:
            number, wait_s = turns.popleft()
            node = self.addresses[number]
            try:
                reply = self.ask_one(
                    node, method, path, body, kind=kind, timeout_s=timeout_s, connect_s=wait_s
                )
            except NoReply as error:
                if wait_s < connect_s and not error.was_sent and isinstance(error.cause, TimeoutError):
                    turns.append((number, connect_s))
                    continue
                maybe |= error.was_sent
                failures.append(f"{node}: {error}{self._hint(error.cause)}")
                continue
            try:
                answer = reply.document(self.float_hook)
            except ValueError as error:
                if reply.status < 500:
                    raise Refused(f"{node} {error}", reply.status) from error
                answer = {"error": str(error)}  # of a proxy, for example
            text = str(answer.get("error") or answer)
            if reply.status >= 500:
                # With status 503 the node did not carry out the request. With any other it may have.
                maybe |= reply.status != 503
                failures.append(f"{node}: {text}")
                continue
            self._first = number
            if reply.status < 400:
                return answer
            refused = UnknownTask if reply.status == 404 else Refused
            if maybe and method != "GET" and reply.status in (404, 409):
                # Such as "nothing to retry", because our own first request has retried it.
                text += (
                    "; but this request was sent before and got no answer, so it may have been carried out"
                )
                answer["unknown"] = True
            raise refused(text, reply.status, answer.get("field"), answer)
        unreachable = ClusterUnreachable(f"no node of {self._name} can serve this ({'; '.join(failures)})")
        unreachable.maybe = maybe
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
        idle = self._idle.setdefault(node, [])
        headers = self._headers if body is None else {**self._headers, "Content-Type": kind}
        connection = _open_one(idle) or self._connect(node, connect_s)
        try:
            connection.sock.settimeout(timeout_s)
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            reply = Reply(response.status, response.read())
        except (OSError, http.client.HTTPException) as error:
            connection.close()
            raise NoReply(error, was_sent=True) from error
        if connection.sock is not None and len(idle) < IDLE_MAX:
            idle.append(connection)
        return reply

    def _connect(self, node: str, timeout_s: float) -> http.client.HTTPConnection:
        if self._tls is None:
            connection = http.client.HTTPConnection(node, timeout=timeout_s)
        else:
            connection = http.client.HTTPSConnection(node, timeout=timeout_s, context=self._tls)
        try:
            connection.connect()
        except (OSError, http.client.HTTPException) as error:
            connection.close()
            raise NoReply(error, was_sent=False) from error
        return connection

    def _hint(self, cause: Exception) -> str:
        if isinstance(cause, ssl.SSLCertVerificationError):
            return "; its certificate must come from the cluster's ca.pem (ONCEKEEPER_CA)"
        if isinstance(cause, ssl.SSLError):
            return "; does it speak http:// and not https://?"
        if self._tls is None and isinstance(cause, http.client.RemoteDisconnected | ConnectionResetError):
            return "; does it speak https://? Then name it so, and its ca.pem in ONCEKEEPER_CA"
        return ""

    def close(self) -> None:
        """Closes idle connections. Requests that are under way end as usual."""
        while self._idle:
            for connection in self._idle.popitem()[1]:
                connection.close()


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
