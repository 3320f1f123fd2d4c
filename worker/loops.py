"""Lets handlers use event loops as a script does, although they run on many threads.

A module may take an event loop when it is imported, and bind clients to it. If the application has async handlers,
they run on that loop. Synchronous handlers may call its ``run_until_complete`` in any case.
"""

from __future__ import annotations

import asyncio
import threading
import warnings
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager
from typing import Any

from oncekeeper.context import running_task


def loop_of_thread() -> asyncio.AbstractEventLoop | None:
    """Returns the event loop that was set for this thread, unless it is closed or somebody runs it."""
    # asyncio has no public way to ask without making a loop.
    policy = getattr(asyncio.events, "_event_loop_policy", None)
    loop: asyncio.AbstractEventLoop | None = getattr(getattr(policy, "_local", None), "_loop", None)
    return None if loop is None or loop.is_closed() or loop.is_running() else loop


def run_to_end[T](loop: asyncio.AbstractEventLoop, awaitable: Awaitable[T]) -> T:
    """Runs the loop until ``awaitable`` has ended, also if it stops the loop, or a subtask calls ``sys.exit()``."""
    future = asyncio.ensure_future(awaitable, loop=loop)
    # After a SystemExit the callback comes in a later run of the loop, and must not stop that.
    is_waiting = True
    future.add_done_callback(lambda _: loop.stop() if is_waiting else None)
    while not future.done():
        try:
            loop.run_forever()
        except SystemExit:
            continue  # the code that awaits the subtask gets it
    is_waiting = False
    return future.result()


def share(loop: asyncio.AbstractEventLoop, *, is_served: bool) -> None:
    """Lets several threads call ``loop.run_until_complete``. ``is_served``: the calling thread will run the loop
    all the time, so other threads hand their coroutines to it. Otherwise the threads run the loop in turns."""
    run = loop.run_until_complete
    server = threading.get_ident()
    turn = threading.RLock()

    def run_until_complete(awaitable: Awaitable[Any]) -> Any:
        if is_served and threading.get_ident() != server:
            return asyncio.run_coroutine_threadsafe(_awaited(awaitable), loop).result()
        with turn:
            return run(awaitable)

    loop.run_until_complete = run_until_complete  # type: ignore[method-assign, assignment]


async def _awaited[T](awaitable: Awaitable[T]) -> T:
    return await awaitable


@contextmanager
def loops_on_demand() -> Iterator[None]:
    """Inside of this context, ``asyncio.get_event_loop()`` gives a handler a loop if its thread has no open one.

    Python itself makes none, but handlers that were written for its earlier versions rely on that."""
    if not hasattr(asyncio, "get_event_loop_policy"):  # Python 3.16 drops it
        yield
        return
    # Only the policy reaches code that has already imported the function by name.
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        policy = asyncio.get_event_loop_policy()
    usual = policy.get_event_loop

    def get_event_loop() -> asyncio.AbstractEventLoop:
        if running_task() is None:
            return usual()
        try:
            loop = usual()
        except RuntimeError:
            loop = None
        if loop is None or loop.is_closed():
            loop = policy.new_event_loop()
            policy.set_event_loop(loop)
        return loop

    policy.get_event_loop = get_event_loop  # type: ignore[method-assign]
    try:
        yield
    finally:
        policy.get_event_loop = usual  # type: ignore[method-assign]
