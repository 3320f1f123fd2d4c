"""Sends single requests to nodes, and opens WebSockets, on an event loop. Other nodes and the console use it."""

from __future__ import annotations

import ssl
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import aiohttp

from oncekeeper.node.links import PACKET_BYTES_MAX, LinkBroken

if TYPE_CHECKING:
    from aiohttp.web import WebSocketResponse

RELAY_BEAT_S: Final = 4.0
"""A WebSocket between two nodes is closed if it is silent for one and a half times this."""


class AiohttpLink:
    """A Link (node/links.py) on either end of a WebSocket."""

    def __init__(
        self, socket: aiohttp.ClientWebSocketResponse | WebSocketResponse, abort: Callable[[], None]
    ) -> None:
        self._socket = socket
        self.abort = abort

    async def send(self, packet: bytes) -> None:
        try:
            await self._socket.send_bytes(packet)
        except (aiohttp.ClientError, OSError) as error:
            raise LinkBroken(str(error)) from None

    async def receive(self) -> bytes:
        try:
            message = await self._socket.receive()
        except (
            aiohttp.ClientError,
            OSError,
        ) as error:  # it answers a ping, and the other side has gone since
            raise LinkBroken(str(error)) from None
        if message.type is not aiohttp.WSMsgType.BINARY:
            raise LinkBroken("the connection has ended")
        return bytes(message.data)

    async def close(self) -> None:
        await self._socket.close()


class RequestFailed(Exception):
    """A node did not answer. The text says why; it is empty after a timeout. ``was_sent``: the node may have
    carried out the request."""

    def __init__(self, cause: Exception) -> None:
        super().__init__(_in_words(cause))
        self.was_sent = not isinstance(cause, aiohttp.ClientConnectorError)


class HttpSession:
    """Keeps its connections for the next requests. ``answer_bytes_max``: None for no limit."""

    def __init__(self, token: str, answer_bytes_max: int | None = None) -> None:
        self._token = token
        self._bytes_max = answer_bytes_max
        self._session: aiohttp.ClientSession | None = None

    async def ask(
        self,
        address: str,
        tls: ssl.SSLContext | None,
        method: str,
        path: str,
        body: bytes | None,
        *,
        timeout_s: float,
        connect_s: float | None = None,
        token: str = "",
    ) -> tuple[int, bytes]:
        """Returns status and content of the answer. Raises RequestFailed.

        ``tls`` checks the node's certificate; None for plain HTTP. ``body`` is JSON. ``token`` replaces our own.
        """
        try:
            async with self._opened().request(
                method,
                f"{'http' if tls is None else 'https'}://{address}{path}",
                ssl=True if tls is None else tls,
                data=body,
                headers={"Authorization": f"Bearer {token or self._token}"},
                timeout=aiohttp.ClientTimeout(total=timeout_s, sock_connect=connect_s),
                allow_redirects=False,
            ) as response:
                return response.status, await self._read(response)
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise RequestFailed(error) from error

    def _opened(self) -> aiohttp.ClientSession:
        if self._session is None:
            # trust_env stays off: a proxy of the environment must never see the token.
            self._session = aiohttp.ClientSession(headers={"Content-Type": "application/json"})
        return self._session

    async def connect(self, address: str, tls: ssl.SSLContext | None, path: str) -> AiohttpLink:
        """Opens a WebSocket. Raises LinkBroken."""
        try:
            socket = await self._opened().ws_connect(
                f"{'http' if tls is None else 'https'}://{address}{path}",
                ssl=True if tls is None else tls,
                headers={"Authorization": f"Bearer {self._token}"},
                heartbeat=RELAY_BEAT_S,
                max_msg_size=PACKET_BYTES_MAX,
            )
        except (aiohttp.ClientError, OSError) as error:
            raise LinkBroken(_in_words(error)) from None
        # aiohttp has no public way to end a WebSocket without waiting for the other side.
        return AiohttpLink(socket, socket._response.close)

    async def _read(self, response: aiohttp.ClientResponse) -> bytes:
        parts: list[bytes] = []
        size = 0
        async for part in response.content.iter_chunked(1 << 16):
            size += len(part)
            if self._bytes_max is not None and size > self._bytes_max:
                raise aiohttp.ClientPayloadError(f"the answer has more than {self._bytes_max} bytes")
            parts.append(part)
        return b"".join(parts)

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()
            self._session = None


def _in_words(error: Exception) -> str:
    """Returns why there was no answer, without the objects that aiohttp shows in its texts."""
    match error:
        case aiohttp.ClientConnectorCertificateError():
            return str(error.certificate_error)
        case aiohttp.ClientConnectorError():
            return error.os_error.strerror or str(error.os_error)
        case _:
            return str(error)
