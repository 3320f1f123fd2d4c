"""Tells waiting requests that a record of a run has appeared. No log announces that, so the node asks again and
again, but with one query for all of them."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress

from oncekeeper.errors import LogUnusable
from oncekeeper.node.views.runs.loading import LogAtHand, records

POLL_S = 0.015
_REST = 3
"""The pause is at least so many times as long as the query, because the node needs the log's thread, too."""


class RecordWatch:
    def __init__(self, node: LogAtHand) -> None:
        self._node = node
        self._waiting: dict[asyncio.Future[None], Sequence[bytes]] = {}
        self._poller: asyncio.Task[None] | None = None

    async def wait(self, ids: Sequence[bytes], timeout_s: float) -> None:
        """Returns when the log has one of these records, or after the timeout."""
        found = asyncio.get_running_loop().create_future()
        self._waiting[found] = ids
        if self._poller is None or self._poller.done():
            self._poller = asyncio.create_task(self._poll())
        try:
            await asyncio.wait([found], timeout=timeout_s)
        finally:
            del self._waiting[found]

    async def _poll(self) -> None:
        await asyncio.sleep(POLL_S)
        while self._waiting:
            began_s = time.monotonic()
            with suppress(LogUnusable):  # each request gets this error when it reads
                wanted = {each for ids in self._waiting.values() for each in ids}
                there = {each.id for each in await records(self._node, [*wanted])}
                for found, ids in self._waiting.items():
                    if not found.done() and there.intersection(ids):
                        found.set_result(None)
            await asyncio.sleep(min(max(POLL_S, _REST * (time.monotonic() - began_s)), 1))
