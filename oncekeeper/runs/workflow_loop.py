"""The event loop of an ``async def`` workflow. With it, asyncio's ``gather``, ``TaskGroup``, ``wait``, ``timeout``,
``sleep``, locks and queues work there.

It runs callbacks in the order in which they were added, and has no other source of events than the run's history.
When all coroutines wait, it waits for any of their steps, times and messages, and the history records which came
first. So a replay resumes the coroutines in the same order.
"""

from __future__ import annotations

import asyncio
import sys
from collections import deque
from collections.abc import Callable, Coroutine, Iterable
from contextvars import Context, copy_context
from itertools import count
from types import FrameType
from typing import Any, NoReturn

from oncekeeper.errors import InvalidHandler, RunCancelled
from oncekeeper.raised.reading import module_of
from oncekeeper.runs import entries as e
from oncekeeper.runs.blocks import open_shields
from oncekeeper.runs.handwritten import clauses_here, created_in_clean_up, is_cleaning_up
from oncekeeper.runs.replay import RunReplay
from oncekeeper.runs.workflow_task import WorkflowTask

_CLEAN_UP_CALLS = 100_000
_TIMER_S_MAX = 100 * 366 * 86_400
_ORIGIN = "origin"  # the note of the time at which the loop's clock showed 0


class _Loop:
    """Has those methods of an event loop that futures, tasks and timeouts call."""

    def get_debug(self) -> bool:
        return False

    def is_closed(self) -> bool:
        return False

    def is_running(self) -> bool:
        return True

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """asyncio reports errors that nobody has asked for. They fail the run instead."""

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """The next wait leaves it out."""

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        _refuse_anyio([sys._getframe(1)])
        raise InvalidHandler(
            f"a workflow must not use sockets, threads or processes ({name}): do that in a step"
        )


class WorkflowLoop(_Loop):
    """``sleep_for`` begins a sleep of so many milliseconds, or until a time."""

    def __init__(self, replay: RunReplay, sleep_for: Callable[[int, int], e.Slept]) -> None:
        self.cut_short: dict[str, None] = {}
        """The handlers of the steps at which asyncio has cancelled an ``except`` or a ``finally``."""
        self._replay = replay
        self._cancels = replay.cancels
        self._cancelled_later: dict[WorkflowTask[Any], None] = {}
        self._is_in_timer = False
        self._sleep_for = sleep_for
        self._as_loop: Any = self
        self._calls: deque[asyncio.Handle] = deque()
        self._futures: dict[asyncio.Future[None], e.Wait] = {}
        self._timers: dict[int, tuple[e.Slept, asyncio.TimerHandle]] = {}
        self._tasks: dict[Any, None] = {}  # in their order, which a set would not keep
        self._failed: list[Any] = []  # tasks
        self._numbers = count()
        self._time = 0.0
        self._is_time_noted = False
        self._cancels.strand = asyncio.current_task
        self._cancels.strands = self._tasks.keys

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Returns what the coroutine returns. As ``asyncio.run`` does, it cancels the tasks that are left."""
        asyncio._set_running_loop(self._as_loop)
        try:
            main = self.create_task(coroutine)
            self._run_until(main.done)
            cancels = self._cancels
            cancels.is_missed = main in cancels.to_cancel  # so it comes again after a restart
            cancels.to_cancel.clear()
            for task in [*self._tasks]:
                task.cancel()
            self._run_until(lambda: not self._tasks)
            result = main.result()
            self._raise_unasked()
            if cancels.is_missed and cancels.raises:  # others have got it, and left their work undone
                raise cancels.error_for(main)
            return result
        finally:
            self._unwind()
            self._cancels.strand = lambda: None
            asyncio._set_running_loop(None)

    def _raise_unasked(self) -> None:
        """Raises the first error of a task that nobody has awaited."""
        for task in self._failed:
            if task._log_traceback and not isinstance(task.exception(), RunCancelled):
                task.result()

    def _run_until(self, is_done: Callable[[], bool]) -> None:
        while not is_done():
            if self._replay.thread.is_abandoned:  # a task has caught that
                self._replay.thread.unwind()
            if self._calls:
                self._call_next()
            elif not self._cancel_late():
                self._wait()

    def _call_next(self) -> None:
        if not (call := self._calls.popleft()).cancelled():
            self._is_in_timer = isinstance(call, asyncio.TimerHandle)
            call._run()
            self._is_in_timer = False

    def _wait(self) -> None:
        self._futures = {future: wait for future, wait in self._futures.items() if not future.done()}
        self._timers = {serial: timer for serial, timer in self._timers.items() if not timer[1].cancelled()}
        waiters: dict[int, list[asyncio.Future[None]]] = {}
        for future, wait in self._futures.items():
            waiters.setdefault(wait.serial, []).append(future)
        waits = {
            wait.serial: wait
            for wait in (*self._futures.values(), *(own for own, _ in self._timers.values()))
        }
        if (self._cancels.to_cancel or self._cancels.is_lasting) and self._cancel_one([*waits.values()]):
            return
        if not waits:
            self._raise_unasked()
            _refuse_anyio(frame for task in self._tasks for frame in task.frames)
            raise InvalidHandler("its coroutines wait for each other, and for no step, time or message")
        over = self._replay.next_over([*waits.values()], may_cancel=True)
        for wait in over:
            for future in waiters.get(wait.serial, ()):
                future.set_result(None)
            if wait.serial in self._timers:
                timer = self._timers.pop(wait.serial)[1]
                self._time = max(self._time, timer.when())
                self._calls.append(timer)

    def _cancel_one(self, waits: list[e.Wait]) -> bool:
        """Raises the run's cancellation in a task that waits. Returns False if none can get it now.

        A task that waits for a step must learn its end first. One that waits for a time or a message comes after
        the steps that do not clean up, because its error may end the tasks that wait for them. One that waits for
        something else of asyncio may wait for other tasks, so it comes after them, and after all steps."""
        cancels = self._cancels
        to_cancel = self._tasks if cancels.is_lasting else cancels.to_cancel
        steps = [each for each in waits if isinstance(each, e.Called)]
        is_settled = all(step.is_undo or step.is_shielded for step in steps)
        is_quiet = not steps and self._tasks.keys() <= to_cancel.keys()
        # The timer of asyncio.sleep has the sleeper's future among its arguments.
        asleep = {id(each) for _, timer in self._timers.values() for each in timer._args or ()}
        for task in reversed(to_cancel):
            future = task._fut_waiter
            wait = self._futures.get(future)
            if wait or id(future) in asleep:
                is_free = is_settled and not isinstance(wait, e.Called)
            else:
                is_free = is_quiet or not waits
            if is_free and type(future) is asyncio.Future and not open_shields(task.own_context):
                cancels.report("", task.is_cleaning_up)
                future.set_exception(cancels.error_for(task))
                return True
        return False

    def _keeps_going(self, task: WorkflowTask[Any]) -> bool:
        """Whether a task ignores asyncio's cancel for now. When one branch of a cancelled run has ended, a
        TaskGroup or the end of the function would cut the clean-ups of the others short."""
        if self._is_in_timer or not task.is_cleaning_up:
            return False
        if task.own_context.get(created_in_clean_up, False) and is_cleaning_up():
            return False  # the clean-up itself does not need it any more
        if (known := self._cancels.known) is not None and known.rule == "once":
            self._cancelled_later[task] = None
            return True
        wait = self._futures.get(task._fut_waiter)  # type: ignore[attr-defined]
        if isinstance(wait, e.Called) and task.waits_in_clean_up and (known is None or known.rule != "0.3.0"):
            self.cut_short[wait.handler] = None
        return False

    def _cancel_late(self) -> bool:
        """Cancels the tasks that have kept going, once their clean-ups are over. Returns whether there were any."""
        over = [task for task in self._cancelled_later if not task.is_cleaning_up or task.done()]
        for task in over:
            del self._cancelled_later[task]
            task.cancel()
        return bool(over)

    def _unwind(self) -> None:
        """Ends the coroutines of an abandoned function here, and not in whichever thread collects them."""
        for task in [*self._tasks]:
            asyncio.Task.cancel(task)  # no shield must put that off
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
        """Returns seconds, and the same ones in a replay. Where release 0.3.0 has noted none, only timers count."""
        replay = self._replay
        times = replay.history.notes.times
        if replay.moment not in times and replay.is_live:
            new = {replay.moment: replay.now_ms}
            if _ORIGIN not in times:
                new[_ORIGIN] = replay.now_ms - round(1000 * self._time)
            times.update(new)
            replay.history.new_notes.times.update(new)
        self._is_time_noted = replay.moment in times
        if self._is_time_noted:
            self._time = max(self._time, (times[replay.moment] - times[_ORIGIN]) / 1000)
        return self._time

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self._as_loop)

    def create_task[T](self, coroutine: Coroutine[Any, Any, T], **options: Any) -> asyncio.Task[T]:
        try:
            if not self._cancels.is_lasting:
                self._cancels.check("step")  # or else the new task would not get it
        except RunCancelled:
            coroutine.close()
            raise
        context = options.pop("context", None)
        if context is None:
            context = copy_context()
            context.run(created_in_clean_up.set, clauses_here())
        number = next(self._numbers)
        task: WorkflowTask[T] = WorkflowTask(
            number, coroutine, context, self._cancels, self._keeps_going, loop=self._as_loop, **options
        )
        self._tasks[task] = None
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[Any]) -> None:
        del self._tasks[task]
        if _has_raised(task):
            self._failed.append(task)

    def call_soon(
        self, call: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        timeout = getattr(call, "__self__", None)
        when = timeout.when() if isinstance(timeout, asyncio.Timeout) and self._is_time_noted else None
        if when is not None and when < self._time:
            # Its deadline has passed. But messages that were stored before that must still come first.
            return self.call_at(when, call, *args, context=context)
        handle = asyncio.Handle(call, args, self._as_loop, context)
        # An error travels first. If it ends the run, no other coroutine starts a step that a retry could not place.
        (self._calls.appendleft if args and _has_raised(args[0]) else self._calls.append)(handle)
        return handle

    def call_later(
        self, delay: float, call: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, call, *args, context=context)

    def call_at(
        self, when: float, call: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        timer = asyncio.TimerHandle(when, call, args, self._as_loop, context)
        left_s = min(max(when - self.time(), -_TIMER_S_MAX), _TIMER_S_MAX)
        origin_ms = self._replay.history.notes.times.get(_ORIGIN, 0)  # it is missing only in a replay
        slept = self._sleep_for(0, max(1, origin_ms + round(1000 * (self._time + left_s))))
        self._timers[slept.serial] = slept, timer
        return timer


def _refuse_anyio(frames: Iterable[FrameType]) -> None:
    """Call it where the function cannot go on. The sleeps, timeouts and locks of anyio never get there."""
    if any(module_of(frame).startswith("anyio.") for frame in frames):
        raise InvalidHandler(
            "a workflow cannot use the task groups, threads or sockets of anyio: use asyncio.TaskGroup, or a step"
        )


def _has_raised(future: object) -> bool:
    """``future.exception()`` would count as asking for the error."""
    return isinstance(future, asyncio.Future) and future._exception is not None
