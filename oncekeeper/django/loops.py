"""Django refuses to use a database on an event loop, and hides the thread's connections there."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import wait
from contextlib import contextmanager, suppress
from contextvars import copy_context
from typing import Any, cast

from asgiref.sync import AsyncToSync
from django.db import connections

from oncekeeper.errors import SubmitFailed

THREAD_S_MAX = 10.0  # how long an event loop waits until Django's thread is free


@contextmanager
def off_the_loop() -> Iterator[None]:
    """Inside of this block, the thread seems to have no event loop. The block must not await anything."""
    loop = asyncio._get_running_loop()
    asyncio._set_running_loop(None)
    try:
        yield
    finally:
        asyncio._set_running_loop(loop)


def djangos_executor() -> Any:
    """Inside of async_to_sync, the thread that waits for the loop has the transaction. None elsewhere."""
    return getattr(AsyncToSync.executors, "current", None)


def in_djangos_thread[T](work: Callable[[], T], executor: Any = None) -> T:
    """Calls ``work`` where it finds the caller's transaction, if there is one. An event loop waits meanwhile.
    ``executor``: what ``djangos_executor`` has returned in another thread."""
    if executor is None and asyncio._get_running_loop() is None:
        return work()
    called = None
    if (executor := executor or djangos_executor()) is not None:
        with suppress(RuntimeError):  # that is this very thread, or it waits no longer
            called = executor.submit(copy_context().run, work)
    if called is not None:
        if not wait([called], THREAD_S_MAX).done and called.cancel():
            raise SubmitFailed(
                "nothing was stored: Django's thread waits for this event loop; await submit_async"
            )
        return cast(T, called.result())
    with off_the_loop():
        closed = [each for each in connections.all() if each.connection is None]
        try:
            return work()
        finally:
            for each in closed:  # no end of a request would close them in this thread
                each.close()
