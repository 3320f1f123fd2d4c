"""Asks the other nodes over HTTP."""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from typing import Any

import msgspec

from oncekeeper.message.envelope import UNDECODABLE
from oncekeeper.node.api import FAN_OUT_MS, PeerAnswer, PeerUnreachable
from oncekeeper.node.http_session import HttpSession, RequestFailed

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
        self._session = HttpSession(token, ANSWER_BYTES_MAX)

    async def ask(
        self, node: str, method: str, path: str, body: Any = None, *, timeout_ms: int = FAN_OUT_MS
    ) -> PeerAnswer:
        """Raises PeerUnreachable."""
        address = self._addresses.get(node)
        if address is None:
            raise PeerUnreachable(f"node {node} is not in this cluster")
        tls = None if self._tls is None else self._tls[node]
        data = None if body is None else msgspec.json.encode(body)
        try:
            status, raw = await self._session.ask(
                address, tls, method, path, data, timeout_s=timeout_ms / 1000
            )
            return PeerAnswer(status, msgspec.json.decode(raw))
        except (RequestFailed, *UNDECODABLE) as error:
            why = str(error) or f"no answer within {timeout_ms} ms"
            raise PeerUnreachable(f"node {node} at {address}: {why}") from error

    async def close(self) -> None:
        await self._session.close()
