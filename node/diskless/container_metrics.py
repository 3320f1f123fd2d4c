"""The metrics on a container's health port. They are those of a node. A few exist before the node does."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from oncekeeper.node.diskless.health import Health
from oncekeeper.node.local_api import RELEASE, LocalNodeApi
from oncekeeper.node.node import Node
from oncekeeper.node.telemetry.metrics import Found, prometheus_text
from oncekeeper.node.views.cluster.metrics import gather

KEPT_S = 1.0
"""The port needs no token. So requests share an answer, and nobody can keep the database busy through it."""


class ContainerMetrics:
    def __init__(self, health: Callable[[], Health]) -> None:
        self._health = health
        self._started_s = time.time()
        self._running: tuple[Node, LocalNodeApi] | None = None
        self._last: asyncio.Task[str] | None = None
        self._kept_until_s = 0.0

    def follow(self, node: Node, api: LocalNodeApi) -> None:
        self._running = node, api

    async def text(self) -> str:
        if self._last is None or (self._last.done() and time.monotonic() > self._kept_until_s):
            self._last = asyncio.create_task(self._text())
        return await asyncio.shield(self._last)

    async def _text(self) -> str:
        text = prometheus_text(await self._gather())
        self._kept_until_s = time.monotonic() + KEPT_S
        return text

    async def _gather(self) -> Found:
        always: Found = {"build_info": {RELEASE: 1}, "start_time_seconds": self._started_s, "diskless": 1}
        found: Found = {}
        if self._running is not None:
            node, api = self._running
            found = await gather(api, asks_log=node.replica.status().has_quorum)
        return {**found, **always, **self._health().metrics(), "raft_votes": 0}
