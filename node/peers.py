"""Asks the other nodes over HTTP."""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from typing import Any

import aiohttp
import msgspec

from oncekeeper.message.envelope import UNDECODABLE
from oncekeeper.node.api import FAN_OUT_MS, PeerAnswer, PeerUnreachable

ANSWER_BYTES_MAX = 64 * 1024 * 1024


class PeerClient:
    """An implementation of ``NodeApi.ask_peer``: one pooled HTTP session to all peers."""

    def __init__(
        self, addresses: Mapping[str, str], token: str, tls: Mapping[str, ssl.SSLContext] | None = None
    ) -> None:
        """``addresses`` is read at each call, so it may change. ``tls``: for each node,
        the context that checks its certificate."""
        self._tls = tls
        self._addresses = addresses
        self._token = token
        self._session: aiohttp.ClientSession | None = None

    async def ask(
        self, node: str, method: str, path: str, body: Any = None, *, timeout_ms: int = FAN_OUT_MS
    ) -> PeerAnswer:
        """Raises PeerUnreachable."""
        address = self._addresses.get(node)
        if address is None:
            raise PeerUnreachable(f"node {node} is not in this cluster")
        if self._session is None:
            # trust_env stays off: a proxy of the environment must never see the token.
            self._session = aiohttp.ClientSession(headers={"Authorization": f"Bearer {self._token}"})
        data = None if body is None else msgspec.json.encode(body)
        try:
            async with self._session.request(
                method,
                f"{'http' if self._tls is None else 'https'}://{address}{path}",
                ssl=True if self._tls is None else self._tls[node],
                data=data,
                headers={"Content-Type": "application/json"} if data is not None else None,
                timeout=aiohttp.ClientTimeout(total=timeout_ms / 1000),
                allow_redirects=False,
            ) as response:
                raw = await _read_bounded(response)
                return PeerAnswer(response.status, msgspec.json.decode(raw))
        except (aiohttp.ClientError, TimeoutError, OSError, *UNDECODABLE) as error:
            why = in_words(error) or f"no answer within {timeout_ms} ms"
            raise PeerUnreachable(f"node {node} at {address}: {why}") from error

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()
            self._session = None


def in_words(error: Exception) -> str:
    """Returns why there was no answer, without the objects that aiohttp shows in its texts."""
    match error:
        case aiohttp.ClientConnectorCertificateError():
            return str(error.certificate_error)
        case aiohttp.ClientConnectorError():
            return error.os_error.strerror or str(error.os_error)
        case _:
            return str(error)


async def _read_bounded(response: aiohttp.ClientResponse) -> bytes:
    parts: list[bytes] = []
    size = 0
    async for part in response.content.iter_chunked(1 << 16):
        size += len(part)
        if size > ANSWER_BYTES_MAX:
            raise aiohttp.ClientPayloadError(f"the answer has more than {ANSWER_BYTES_MAX} bytes")
        parts.append(part)
    return b"".join(parts)
