"""Tells the log how far each partition is settled."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from attrs import define

from oncekeeper.node.chaos_hooks import CrashPoint
from oncekeeper.node.coordinator.coordinator import Coordinator
from oncekeeper.node.effects.retrying_log import RetryingLog

COMMIT_MS = 200
BUSY_COMMIT_MS = 600
"""Under steady traffic, when each commit would make submits wait for the log."""


@define(eq=False, slots=False)
class PositionCommitter:
    """Tells the log at intervals which positions have moved, and which delayed tasks have ended.

    A write for each task would cost too much. A late write does no harm: after a crash, the node reads some ended
    tasks again, and the ledger tells it that they have ended.
    """

    _coordinator: Coordinator
    _log: RetryingLog
    _crash: CrashPoint
    _is_busy: Callable[[], bool]

    async def run(self) -> None:
        while True:
            await asyncio.sleep((BUSY_COMMIT_MS if self._is_busy() else COMMIT_MS) / 1000)
            await self.commit()

    async def commit(self) -> None:
        positions = self._coordinator.commit_positions()
        drops = self._coordinator.delayed_drops()
        # Delete the rows before the commit. In the reverse order a crash could leave rows behind, because the next
        # owner finds such a row only by reading its task again.
        if drops:
            self._crash.reached("before_drop")
            await self._log.run(lambda log: log.delays.drop(drops))
            self._crash.reached("after_drop")
        if positions:
            self._crash.reached("before_commit")
            await self._log.run(lambda log: log.commit(positions))
            self._crash.reached("after_commit")
