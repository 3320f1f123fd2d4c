"""The metrics on a container's health port. They are those of a node. A few exist before the node does."""

from __future__ import annotations

import asyncio
import time

from oncekeeper.node.local_api import RELEASE, LocalNodeApi
from oncekeeper.node.node import Node
from oncekeeper.node.telemetry.metrics import Found, prometheus_text
from oncekeeper.node.views.cluster.metrics import gather

KEPT_S = 1.0
"""The port needs no token. So requests share an answer, and nobody can keep the database busy through it."""


class ContainerMetrics:
    def __init__(self) -> None:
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
        if self._running is None:
            return {**always, "raft_has_quorum": 0, "takes_work": 0}
        node, api = self._running
        reaches_database = node.replica.status().has_quorum
        found = await gather(api, asks_log=reaches_database)
        return {**found, **always, "raft_has_quorum": int(reaches_database), "raft_votes": 0}
