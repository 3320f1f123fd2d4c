"""Calls handlers as a worker does, in tests that may themselves run in an event loop."""

from __future__ import annotations

import asyncio
import contextvars
import decimal
import operator
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

from oncekeeper.chaos.testing.steps import Walk
from oncekeeper.context import CurrentTask
from oncekeeper.worker.flask_contexts import with_own_app_context
from oncekeeper.worker.handlers import Calls
from oncekeeper.worker.loops import loop_of_thread, run_to_end


def beside_the_loop[T](work: Callable[[], T]) -> T:
    """Calls ``work``, which runs an event loop. Uses another thread if this one has a running event loop
    already."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return work()
    pool = ThreadPoolExecutor(1)
    outcome = pool.submit(contextvars.copy_context().run, work)
    pool.shutdown()
    return outcome.result()


class HandlerLoop:
    """The one event loop of all async handlers, checks and hooks, as in a worker. The loop runs only while one of
    them is running."""

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._others: set[asyncio.Task[Any]] = set()  # the loop's tasks from before we used it
        self._earlier: set[asyncio.Task[Any]] = set()  # its tasks from before the last handler
        self._is_own = False

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        if self._loop is None or self._loop.is_closed():
            found = loop_of_thread()  # the application may have got this loop when it was imported
            self._loop = found or asyncio.new_event_loop()
            self._is_own = found is None
            self._others = asyncio.all_tasks(self._loop)
        return self._loop

    def run[T](self, coroutine: Coroutine[Any, Any, T], walk: Walk | None = None) -> T:
        loop = self.loop
        run = walk.run if walk is not None else operator.call
        return beside_the_loop(lambda: run(lambda: run_to_end(loop, coroutine)))

    def call_in_its_thread(self, work: Callable[[], None]) -> None:
        """While the loop runs, calls ``work`` in the loop's thread, and waits for it. Otherwise just calls it."""
        if self._loop is None or not self._loop.is_running() or asyncio._get_running_loop() is self._loop:
            work()
            return

        async def call() -> None:
            work()

        asyncio.run_coroutine_threadsafe(call(), self._loop).result()

    def begin_task(self) -> None:
        self._earlier = set() if self._loop is None else asyncio.all_tasks(self._loop)

    def end_task(self) -> None:
        """Cancels the asyncio tasks that the last handler has started, because its worker was killed."""
        self._cancel(self._earlier | self._others)

    def _cancel(self, kept: set[asyncio.Task[Any]]) -> None:
        if self._loop is None or self._loop.is_closed():
            return
        if left := asyncio.all_tasks(self._loop) - kept:
            for task in left:
                task.cancel()
            self.run(asyncio.wait(left))

    def close(self) -> None:
        """Cancels the asyncio tasks that handlers have left behind. In a real cluster they end with their
        worker."""
        if self._loop is None or self._loop.is_closed():
            return
        self._cancel(self._others)
        if self._is_own:
            self.run(self._loop.shutdown_asyncgens())
            self.run(self._loop.shutdown_default_executor())
            self._loop.close()
        self._loop = None


def call_as_a_worker(
    task: CurrentTask, calls: Calls, arguments: Any, walk: Walk | None = None, loop: HandlerLoop | None = None
) -> object:
    """Runs the handler, and returns its result. ``walk`` traces the run. Without ``loop``, an async handler gets a
    new event loop."""
    calls = with_own_app_context(calls)
    run = walk.run if walk is not None else operator.call
    if not calls.info.is_async:
        return _on_its_own(lambda: run(lambda: calls.run(task, arguments)))
    if loop is None:
        return beside_the_loop(lambda: run(lambda: asyncio.run(calls.run(task, arguments))))
    return _task_context().run(loop.run, calls.run(task, arguments), walk)


def check_as_a_worker(
    calls: Calls,
    loop: HandlerLoop,
    task: CurrentTask,
    arguments: Any,
    after_error: bool = False,
    has_waited: bool = False,
) -> bool | None:
    return _task_context().run(
        with_own_app_context(calls).check, task, arguments, loop.run, after_error, has_waited
    )


def _on_its_own[T](function: Callable[[], T]) -> T:
    """Calls a function in this thread, as if no event loop ran here, and in a context for one task."""
    with ExitStack() as undo:
        undo.callback(asyncio._set_running_loop, asyncio._get_running_loop())
        asyncio._set_running_loop(None)
        return _task_context().run(function)


def _task_context() -> contextvars.Context:
    """Returns a copy of the test's context. ``decimal`` keeps a mutable object there, which is copied, too."""
    context = contextvars.copy_context()
    context.run(decimal.setcontext, decimal.getcontext().copy())
    return context
