"""Tells the node of tasks whose handlers have ended, and which wait long for the task log.

Such a task can have no further effect. So the node lets neither its grace nor its time limit end the process. The
node also gets a copy of what is left to store, because another task may still be a reason to kill the process
(node/pools/adopted_tasks.py).

Nearly all tasks are stored within milliseconds. The node never hears of these.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from typing import Protocol

from oncekeeper.context import CurrentTask, Phase, attempt_of
from oncekeeper.host.background import lasting_thread
from oncekeeper.worker.frames import WORK_BYTES_MAX, HandlerEnded, Leftover

LOOK_S = 0.1
"""The node is told of a task that has waited for one or two times this."""


class PendingWrites(Protocol):
    """The writes that follow the end of one handler."""

    @property
    def is_over(self) -> bool: ...

    @property
    def only_stores(self) -> bool:
        """False if the user's check may be asked, too. Then the time limit still counts."""
        ...

    def leftover(self) -> Leftover | None:
        """Returns None if only this process can finish the task. Must not wait for the log."""
        ...


class EndedTasks:
    """Safe for threads. ``send`` is called on a thread of its own."""

    def __init__(self, send: Callable[[HandlerEnded], object]) -> None:
        self._send = send
        self._new: deque[tuple[CurrentTask, PendingWrites | None]] = deque()
        """Tasks whose handlers have ended, and which the thread has not looked at yet."""
        self._has_news = threading.Event()
        """Wakes the thread."""
        self._starts = threading.Lock()
        """Whoever acquires it starts the thread, and keeps it. So only one thread is started."""

    def add(self, task: CurrentTask, storing: PendingWrites | None) -> None:
        """As ``TaskHost.on_code_ended``."""
        self._new.append((task, storing))
        if self._has_news.is_set():
            return
        if self._starts.acquire(blocking=False):
            try:
                Context().run(lasting_thread("ended tasks", self._run).start)
            except RuntimeError:  # the machine lacks threads: the next task tries again
                self._starts.release()
                return
        self._has_news.set()

    def _run(self) -> None:
        while self._has_news.wait():
            count = len(self._new)
            time.sleep(LOOK_S)
            for _ in range(count):
                self._tell(*self._new.popleft())
            self._has_news.clear()
            if self._new:
                self._has_news.set()

    def _tell(self, task: CurrentTask, storing: PendingWrites | None) -> None:
        with suppress(OSError):  # the node is gone
            if storing is None and attempt_of(task).phase is not Phase.ENDED:
                self._send(HandlerEnded(task.fence, task.id, only_stores=False))
            elif storing is not None and not storing.is_over:
                self._send(HandlerEnded(task.fence, task.id, storing.only_stores, _copy_of(storing)))


def _copy_of(storing: PendingWrites) -> Leftover | None:
    try:
        leftover = storing.leftover()
    except Exception:  # noqa: BLE001 - the task's own write gets the same error, and reports it
        return None
    return leftover if leftover is not None and leftover.size <= WORK_BYTES_MAX else None
