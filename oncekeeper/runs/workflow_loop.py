"""The event loop of an ``async def`` workflow. With it, asyncio's ``gather``, ``TaskGroup``, ``wait``, ``timeout``,
``sleep``, locks and queues work there.

It runs callbacks in the order in which they were added, and has no other source of events than the run's history.
When all coroutines wait, it waits for any of their steps, times and messages, and the history records which came
first. So a replay resumes the coroutines in the same order.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context
from typing import Any, NoReturn, TypeVar

from oncekeeper.errors import InvalidHandler
from oncekeeper.runs import entries as e
from oncekeeper.runs.replay import RunReplay, WaitCancelled

T = TypeVar("T")

_CLEAN_UP_CALLS = 100_000


class _Loop:
    """Has those methods of an event loop that futures, tasks and timeouts call."""

    def get_debug(self) -> bool:
        return False

    def is_closed(self) -> bool:
        return False

    def is_running(self) -> bool:
        return True

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """asyncio reports errors that nobody has asked for. A failed step among them fails the run instead."""

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """The next wait leaves it out."""

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        raise InvalidHandler(
            f"a workflow must not use sockets, threads or processes ({name}): do that in a step"
        )


class WorkflowLoop(_Loop):
    """``sleep_for`` begins a sleep of so many milliseconds."""

    def __init__(self, replay: RunReplay, sleep_for: Callable[[int], e.Slept]) -> None:
        self._replay = replay
        self._sleep_for = sleep_for
        self._as_loop: Any = self
        self._calls: deque[asyncio.Handle] = deque()
        self._futures: dict[asyncio.Future[None], e.Wait] = {}
        self._timers: dict[int, tuple[e.Slept, asyncio.TimerHandle]] = {}
        self._tasks: dict[asyncio.Task[Any], None] = {}  # in their order, which a set would not keep
        self._time = 0.0

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Returns what the coroutine returns. As ``asyncio.run`` does, it cancels the tasks that are left."""
        asyncio._set_running_loop(self._as_loop)
        try:
            main = self.create_task(coroutine)
            self._run_until(main.done, main)
            for task in [*self._tasks]:
                task.cancel()
            self._run_until(lambda: not self._tasks, main)
            return main.result()
        finally:
            self._unwind()
            asyncio._set_running_loop(None)

    def _run_until(self, is_done: Callable[[], bool], main: asyncio.Task[Any]) -> None:
        while not is_done():
            if self._replay.thread.is_abandoned:  # a task has caught that
                self._replay.thread.unwind()
            if self._calls:
                self._call_next()
            else:
                self._wait(main)

    def _call_next(self) -> None:
        if not (call := self._calls.popleft()).cancelled():
            call._run()

    def _wait(self, main: asyncio.Task[Any]) -> None:
        self._futures = {future: wait for future, wait in self._futures.items() if not future.done()}
        self._timers = {serial: timer for serial, timer in self._timers.items() if not timer[1].cancelled()}
        waiters: dict[int, list[asyncio.Future[None]]] = {}
        for future, wait in self._futures.items():
            waiters.setdefault(wait.serial, []).append(future)
        waits = {
            wait.serial: wait
            for wait in (*self._futures.values(), *(own for own, _ in self._timers.values()))
        }
        if not waits:
            raise InvalidHandler("its coroutines wait for each other, and for no step, time or message")
        try:
            over = self._replay.wait([*waits.values()])
        except WaitCancelled as error:
            if error.serial in waiters:
                waiters[error.serial][0].set_exception(error)
            else:  # asyncio's own sleep cannot raise our error
                main.cancel()
            return
        for wait in over:
            for future in waiters.get(wait.serial, ()):
                future.set_result(None)
            if wait.serial in self._timers:
                timer = self._timers.pop(wait.serial)[1]
                self._time = max(self._time, timer.when())
                self._calls.append(timer)

    def _unwind(self) -> None:
        """Ends the coroutines of an abandoned function here, and not in whichever thread collects them."""
        for task in [*self._tasks]:
            task.cancel()
        for _ in range(_CLEAN_UP_CALLS + 4 * len(self._tasks)):
            if not self._calls:
                return
            self._call_next()

    def until(self, wait: e.Wait) -> asyncio.Future[None]:
        """Returns a future that is done when the wait is over."""
        self._futures[future := self.create_future()] = wait
        return future

    # --- as an event loop ---------------------------------------------------------------------------------------

    def time(self) -> float:
        return self._time

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self._as_loop)

    def create_task(self, coroutine: Coroutine[Any, Any, T], **options: Any) -> asyncio.Task[T]:
        task = asyncio.Task(coroutine, loop=self._as_loop, **options)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def call_soon(
        self, call: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        self._calls.append(handle := asyncio.Handle(call, args, self._as_loop, context))
        return handle

    def call_later(
        self, delay: float, call: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        return self.call_at(self._time + delay, call, *args, context=context)

    def call_at(
        self, when: float, call: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        timer = asyncio.TimerHandle(when, call, args, self._as_loop, context)
        slept = self._sleep_for(max(0, round(1000 * (when - self._time))))
        self._timers[slept.serial] = slept, timer
        return timer
