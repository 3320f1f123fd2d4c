"""Asks the other nodes over HTTP.

A node that is frozen, or behind a dead link, lets each question run into its timeout. So after one such timeout the
client keeps asking that node whether it lives, and other questions wait only briefly for that answer.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import msgspec

from oncekeeper.message.decoding_errors import UNDECODABLE
from oncekeeper.node.api import PeerAnswer, PeerUnreachable
from oncekeeper.node.fan_out import FAN_OUT_MS
from oncekeeper.node.http_session import HttpSession, RequestFailed
from oncekeeper.node.links import Link, LinkBroken

ANSWER_BYTES_MAX = 64 * 1024 * 1024
SILENT_WAIT_MS = 100
"""How long a question waits for a sign of life from a node that has let an earlier one time out."""


class _NoAnswerInTime(PeerUnreachable):
    """The node has neither answered nor refused the connection."""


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
        self._probes: dict[str, asyncio.Task[None]] = {}

    async def ask(
        self, node: str, method: str, path: str, body: Any = None, *, timeout_ms: int = FAN_OUT_MS
    ) -> PeerAnswer:
        """Raises PeerUnreachable."""
        if method == "GET" and timeout_ms <= FAN_OUT_MS and (probe := self._probes.get(node)):
            await asyncio.wait([probe], timeout=SILENT_WAIT_MS / 1000)
            if not probe.done():
                raise PeerUnreachable(f"{self._named(node)}: it has stopped answering")
        try:
            return await self._ask(node, method, path, body, timeout_ms)
        except _NoAnswerInTime:
            if node not in self._probes:
                self._probes[node] = asyncio.create_task(self._until_heard(node))
            raise

    async def connect(self, path: str, node: str) -> Link:
        """Opens a WebSocket. Raises LinkBroken."""
        if (address := self._addresses.get(node)) is None:
            raise LinkBroken(f"node {node} is not in this cluster")
        return await self._session.connect(address, None if self._tls is None else self._tls[node], path)

    async def _until_heard(self, node: str) -> None:
        try:
            while True:
                with suppress(_NoAnswerInTime):
                    await self._ask(node, "GET", "/v1/health", None, FAN_OUT_MS)
                    return
        except PeerUnreachable:
            return  # it fails at once now, so no question has to wait for it
        finally:
            del self._probes[node]

    def _named(self, node: str) -> str:
        return f"node {node} at {self._addresses.get(node)}"

    async def _exchange(
        self, node: str, method: str, path: str, body: bytes | None, timeout_s: float
    ) -> tuple[int, bytes]:
        address = self._addresses.get(node)
        if address is None:
            raise PeerUnreachable(f"node {node} is not in this cluster")
        tls = None if self._tls is None else self._tls[node]
        return await self._session.ask(address, tls, method, path, body, timeout_s=timeout_s)

    async def _ask(self, node: str, method: str, path: str, body: Any, timeout_ms: int) -> PeerAnswer:
        data = None if body is None else msgspec.json.encode(body)
        try:
            status, raw = await self._exchange(node, method, path, data, timeout_ms / 1000)
            return PeerAnswer(status, msgspec.json.decode(raw))
        except (RequestFailed, *UNDECODABLE) as error:
            why = str(error) or f"no answer within {timeout_ms} ms"
            kind = _NoAnswerInTime if isinstance(error.__cause__, TimeoutError) else PeerUnreachable
            raise kind(f"{self._named(node)}: {why}") from error

    async def close(self) -> None:
        probes = list(self._probes.values())
        for probe in probes:
            probe.cancel()
        await asyncio.gather(*probes, return_exceptions=True)
        await self._session.close()
