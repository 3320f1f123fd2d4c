"""Threads for the blocking work of our coroutines.

``asyncio.to_thread`` uses the event loop's default pool, which has only a few threads. Users' code may block them
all for as long as it likes, so our work must not wait for them.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextvars import copy_context
from functools import partial
from typing import TYPE_CHECKING, Final

from oncekeeper.host import fork_safety

if TYPE_CHECKING:
    from concurrent.futures import ThreadPoolExecutor


THREADS_MAX: Final = 32


class OwnThreads:
    """A pool that starts its threads when they are needed."""

    def __init__(self, name: str, threads_max: int = THREADS_MAX) -> None:
        self._threads_max = threads_max
        self._name = name
        self._pools: dict[int, ThreadPoolExecutor] = {}  # by pid: a forked child has no threads of its parent

    async def call[T](self, function: Callable[..., T], /, *arguments: object) -> T:
        """Like ``asyncio.to_thread``, so the function sees the caller's context variables."""
        import asyncio  # not at the top: programs without an event loop would wait for its import

        work = partial(copy_context().run, function, *arguments)
        return await asyncio.get_running_loop().run_in_executor(self._pool(), work)

    def _pool(self) -> ThreadPoolExecutor:
        # The pool has no lock, because the event loop must not wait. If two pools are made at once, both work.
        if (pool := self._pools.get(os.getpid())) is None:
            with fork_safety.importing():
                from concurrent.futures import ThreadPoolExecutor

            pool = ThreadPoolExecutor(self._threads_max, self._name)
            self._pools = {os.getpid(): pool}
        return pool


in_thread = OwnThreads("oncekeeper-calls").call
"""For what a program's coroutines ask of us: submits, questions and changes."""
