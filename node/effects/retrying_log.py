"""Repeats work on the task log until it succeeds. A full disk or a lost broker delays tasks; it loses none."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from oncekeeper.errors import LogUnusable
from oncekeeper.log.port import TaskLog, UnknownAppend, Unsent

if TYPE_CHECKING:
    from oncekeeper.node.ports import LogPart


_log = logging.getLogger("oncekeeper.node")

DISK_RETRY_MS = 500


class RetryingLog:
    def __init__(
        self, log: LogPart, notes: dict[str, str], until_sure: Callable[[], Awaitable[None]] | None = None
    ) -> None:
        """``notes``: warnings about the node that people see; one says why the work waits. ``until_sure`` returns
        when the node may use the log (node/session/generation.py)."""
        self._until_sure = until_sure
        self._log = log
        self._notes = notes

    async def run[T](self, work: Callable[[TaskLog], T]) -> T:
        """Runs ``work`` in the log's thread until it succeeds. So ``work`` must do no harm when it is repeated."""
        while True:
            if self._until_sure is not None:
                await self._until_sure()
            try:
                result = await self._log.run(work)
            except (Unsent, UnknownAppend, LogUnusable) as error:
                self._notes["log"] = f"the task log cannot be written: {error}"
                _log.error("%s; trying again", self._notes["log"])
                await asyncio.sleep(DISK_RETRY_MS / 1000)
            else:
                self._notes.pop("log", None)
                return result
