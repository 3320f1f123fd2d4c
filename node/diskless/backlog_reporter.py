"""Keeps the report of the view ``queue_backlog`` true (oncekeeper/diskless/backlog_tables.py).

The leader reports every few seconds, and the last container once more when its work has ended.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

import msgspec

from oncekeeper.diskless.backlog_tables import store_report
from oncekeeper.errors import LogUnusable
from oncekeeper.host.background import keep_running
from oncekeeper.node.api import NodeApi
from oncekeeper.node.node import Node
from oncekeeper.node.ports import HttpPart
from oncekeeper.node.views.counts.backlog import count_backlog
from oncekeeper.raft.stored.replica import StoredReplica

LOOK_S: Final = 0.5
PAUSE_S_MIN: Final = 5.0
PAUSE_S_MAX: Final = 60.0
PAUSE_A_SECOND: Final = 30
"""The pause after a report is so many times as long as the counting took."""
LATE_S: Final = 20
"""A report may come this much later than announced, for example because the lead has moved."""
LAST_REPORT_S: Final = 3.0

Ask = Callable[[str, Sequence[Any]], Awaitable[list[tuple[Any, ...]]]]

_log = logging.getLogger("oncekeeper.node")


class ReportWriter:
    def __init__(self, api: NodeApi, ask: Ask, schema: str) -> None:
        self._api = api
        self._ask = ask
        self._statement = store_report(schema)
        self._stored_handlers = b""

    async def write(self, ledger_number: int, *, has_leader: bool) -> float:
        """Returns in how many seconds a leader should report again. Raises LogUnusable."""
        began_s = time.monotonic()
        report = await count_backlog(self._api, has_leader=has_leader)
        pause_s = min(PAUSE_S_MAX, max(PAUSE_S_MIN, PAUSE_A_SECOND * (time.monotonic() - began_s)))
        next_s = math.ceil(pause_s) + LATE_S if has_leader else 0
        handlers = msgspec.msgpack.encode(list(self._api.handlers.values())) if self._api.handlers else b""
        changed = handlers if handlers not in (b"", self._stored_handlers) else None
        if await self._ask(self._statement, (ledger_number, next_s, msgspec.json.encode(report), changed)):
            self._stored_handlers = handlers
        return pause_s

    def forget(self) -> None:
        """Call it while another container leads, because that one may store other handlers."""
        self._stored_handlers = b""


class BacklogReporter:
    """An HttpPart around ``inner``, because the node stops that part when its work has ended and its log is still
    open."""

    def __init__(self, node: Node, replica: StoredReplica, writer: ReportWriter, inner: HttpPart) -> None:
        self._node = node
        self._replica = replica
        self._writer = writer
        self._inner = inner
        self._running: asyncio.Task[None] | None = None

    async def start(self) -> None:
        await self._inner.start()
        self._running = keep_running("reporting the backlog", self._run)

    async def stop(self) -> None:
        if self._running is not None:
            self._running.cancel()
        await self._inner.stop()
        try:
            async with asyncio.timeout(LAST_REPORT_S):
                await self._report_last()
        except (LogUnusable, TimeoutError) as error:
            _log.warning("the view queue_backlog will ask for another container: %r", error)

    async def _run(self) -> None:
        node = self._node
        pause_s = LOOK_S
        while True:
            await asyncio.sleep(pause_s)
            pause_s = LOOK_S
            if not node.jobs.leads():
                self._writer.forget()
                continue
            try:
                pause_s = await self._writer.write(self._replica.standing.number, has_leader=True)
            except LogUnusable as error:
                # The node says elsewhere that the database is away. Without reports, the view wants a container.
                _log.debug("the backlog is not reported: %s", error)
                pause_s = PAUSE_S_MIN

    async def _report_last(self) -> None:
        node = self._node
        replica = self._replica
        if not (node.guard.is_admitted and replica.status().has_quorum and await replica.barrier()):
            return
        await replica.stop()  # a further row would make the report look outdated
        if not node.ledger.sessions and not replica.restored_ms:
            await self._writer.write(replica.standing.number, has_leader=False)
