"""Sends single requests to nodes, on an event loop. Other nodes and the console use it."""

from __future__ import annotations

import ssl

import aiohttp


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
        if self._session is None:
            # trust_env stays off: a proxy of the environment must never see the token.
            self._session = aiohttp.ClientSession(headers={"Content-Type": "application/json"})
        try:
            async with self._session.request(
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
