"""Lets a thread wake a coroutine, at a fraction of the cost of ``asyncio.wrap_future``."""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from weakref import WeakKeyDictionary


class _Inbox:
    """The signals of one event loop that are set. All of them share one wake-up of the loop, because each wake-up
    is a system call, and a switch between threads."""

    def __init__(self) -> None:
        self.signals: deque[LoopSignal] = deque()
        self.is_waking = False

    def deliver(self) -> None:
        self.is_waking = False  # before the signals are taken, so that none is missed
        while self.signals:
            waiter = self.signals.popleft().waiter
            if waiter is not None and not waiter.done():
                waiter.set_result(None)


_inboxes: WeakKeyDictionary[asyncio.AbstractEventLoop, _Inbox] = WeakKeyDictionary()


class LoopSignal:
    """An event for which one coroutine waits. Make it on that coroutine's event loop. Any thread may set it."""

    def __init__(self) -> None:
        self.is_set = False
        self.waiter: asyncio.Future[None] | None = None
        self._loop = asyncio.get_running_loop()
        self._inbox = _inboxes.get(self._loop) or _inboxes.setdefault(self._loop, _Inbox())

    def set(self) -> None:
        self.is_set = True
        inbox = self._inbox
        inbox.signals.append(self)
        if not inbox.is_waking:
            inbox.is_waking = True
            with suppress(RuntimeError):  # the loop is closed, so nothing waits any more
                self._loop.call_soon_threadsafe(inbox.deliver)

    async def wait(self) -> None:
        if not self.is_set:
            self.waiter = self._loop.create_future()
            await self.waiter
