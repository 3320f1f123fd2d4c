"""Wakes the callers of ``result()`` when their task has ended."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from oncekeeper.dedup.ids import TaskId, ids_of
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.ledger import Ledger

# When the ledger has changed, all waiting callers are checked together after this time. Checking them after every
# entry would cost too much while the ledger is busy.
POLL_MS = 20
FEW_TASKS = 4  # up to so many are checked after every entry


class SettledWaiters:
    def __init__(self, ledger: Ledger, want_news: Callable[[], None]) -> None:
        """``want_news`` asks the cluster to hold back no settlement for a while."""
        self._ledger = ledger
        self._want_news = want_news
        self._waiters: dict[TaskId, list[asyncio.Future[bool]]] = {}
        self._timer: asyncio.TimerHandle | None = None

    def applied(self) -> None:
        """Call this when the ledger has changed."""
        if self._waiters and self._timer is None:
            self._want_news()
            if len(self._waiters) <= FEW_TASKS:
                self._wake()
            else:
                self._timer = asyncio.get_running_loop().call_later(POLL_MS / 1000, self._wake)

    def _wake(self) -> None:
        self._timer = None
        for task_id in list(self._waiters):
            if self._has_ended(task_id):
                for waiter in self._waiters.pop(task_id):
                    if not waiter.done():
                        waiter.set_result(True)

    def _has_ended(self, task_id: TaskId) -> bool:
        outcome = self._ledger.classify(ids_of([task_id]))[0].outcome
        return outcome in (Outcome.EXECUTED, Outcome.DEAD, Outcome.CANCELLED)

    async def wait(self, task_id: TaskId, timeout_ms: int) -> bool:
        """Waits until the task is executed, dead or cancelled. Returns False if it is not after ``timeout_ms``."""
        if self._has_ended(task_id):
            return True
        self._want_news()
        waiter: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        waiters = self._waiters.setdefault(task_id, [])
        waiters.append(waiter)
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                return await waiter
        except TimeoutError:
            waiters.remove(waiter)
            if not waiters:
                self._waiters.pop(task_id, None)
            return False
