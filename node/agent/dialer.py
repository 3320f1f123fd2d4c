"""A remote worker's connection to a node: a WebSocket, which load balancers pass on."""

from __future__ import annotations

import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import msgspec
from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import ConnectionClosed, InvalidMessage, InvalidStatus, WebSocketException

from oncekeeper.connection.discovery import (
    CA_VARIABLE,
    CLUSTER_VARIABLE,
    TOKEN_VARIABLE,
    Cluster,
    tls_context,
)
from oncekeeper.connection.proxies import OF_BALANCER, proxy_text, tls_advice
from oncekeeper.node.agent.agent import NotWelcome
from oncekeeper.node.links import PACKET_BYTES_MAX, LinkBroken
from oncekeeper.worker.remote_messages import PATH


class _Connect(connect):
    def process_redirect(self, exc: Exception) -> Exception | str:
        return exc  # the token must go only where the user has said


class WebSocketLink:
    def __init__(self, url: str, connection: ClientConnection) -> None:
        self._url = url
        self._connection = connection

    async def send(self, packet: bytes) -> None:
        try:
            await self._connection.send(packet)
        except ConnectionClosed:
            raise LinkBroken(f"{self._url} has closed the connection") from None

    async def receive(self) -> bytes:
        try:
            return await self._connection.recv(decode=False)
        except ConnectionClosed:
            raise LinkBroken(f"{self._url} has closed the connection") from None

    async def close(self) -> None:
        await self._connection.close()

    def abort(self) -> None:
        self._connection.transport.abort()


def connects_to(cluster: Cluster) -> list[Callable[[], Awaitable[WebSocketLink]]]:
    """Returns a function for each address of the cluster. Raises NoCluster."""
    dialer = Dialer(cluster.token, tls_context(cluster.ca) if cluster.urls[0].startswith("https") else None)
    return [partial(dialer.connect, url) for url in cluster.urls]


class Dialer:
    """Connects to the addresses of one cluster."""

    def __init__(self, token: str, tls: ssl.SSLContext | None) -> None:
        self._token = token
        self._tls = tls
        self._has_connected = False

    async def connect(self, url: str) -> WebSocketLink:
        """Raises LinkBroken, or NotWelcome if a person must change something."""
        try:
            connection = await _Connect(
                f"ws{url.removeprefix('http')}{PATH}",
                ssl=self._tls,
                additional_headers={"Authorization": f"Bearer {self._token}"},
                proxy=None,  # a proxy of the environment must never see the token
                compression=None,
                ping_interval=None,  # the renewals of the lease show whether the node is there
                open_timeout=None,
                max_size=PACKET_BYTES_MAX,
            )
        except InvalidStatus as error:
            raise self._refusal(url, error.response.status_code, bytes(error.response.body)) from None
        except ssl.SSLCertVerificationError as error:
            why = f"{url}: its certificate is not accepted ({error.verify_message}); check {CA_VARIABLE}"
            why += OF_BALANCER
            raise LinkBroken(why) if self._has_connected else NotWelcome(why) from None
        except (OSError, WebSocketException, EOFError) as error:
            raise LinkBroken(f"{url}: {str(error) or type(error).__name__}{self._hint(error)}") from None
        self._has_connected = True
        return WebSocketLink(url, connection)

    def _hint(self, error: Exception) -> str:
        if self._has_connected:
            return ""
        if self._tls is None and isinstance(error, InvalidMessage | ConnectionResetError):
            return f"; does it speak https://? Then name it so in {CLUSTER_VARIABLE}"
        if isinstance(error, ssl.SSLError):
            return f"; {tls_advice(error)}"
        return ""

    def _refusal(self, url: str, status: int, body: bytes) -> Exception:
        why = proxy_text(status)
        with suppress(msgspec.DecodeError, KeyError, TypeError):
            why = str(msgspec.json.decode(body)["error"])
            if status == 401:
                return NotWelcome(
                    f"{url} does not accept {TOKEN_VARIABLE}; `oncekeeper token worker` prints a token for "
                    "workers. Nodes of a release that has no remote workers accept no such token"
                )
            # One node of several may be wrong or old. That must not end a worker that has tasks.
            if status == 404 and not self._has_connected:
                return NotWelcome(f"{url} runs a release that has no remote workers: upgrade the nodes first")
            if status in (400, 403) and not self._has_connected:
                return NotWelcome(f"{url} refuses this worker: {why}")
        return LinkBroken(f"{url}: {why}")
