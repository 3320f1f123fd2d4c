"""Calls the steps with ``inline=True`` for the turns of this process (oncekeeper/runs/inline_calls.py).

A call is only a short cut. If it finds no thread, raises, or needs a task, the step goes on as a task. A slow call
is waited for, because its effect could otherwise come after that of later steps, or after its undo. But for a while
afterwards, its handler gets tasks from the start.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from contextvars import Context
from functools import partial
from queue import Empty, SimpleQueue
from typing import Final

from msgspec.structs import replace

from oncekeeper.app import App
from oncekeeper.context import ATTEMPT, CurrentTask, Holding, InlineEnd, Phase, RunningAttempt, TaskHost
from oncekeeper.host.loop_signal import LoopSignal
from oncekeeper.raised.reading import one_line
from oncekeeper.runs.attempts import without_effect
from oncekeeper.runs.history import VALUE_BYTES_MAX
from oncekeeper.worker.coroutines import HandlerTask
from oncekeeper.worker.flask_contexts import with_own_app_context
from oncekeeper.worker.forks import end_child, forked
from oncekeeper.worker.handlers import Calls
from oncekeeper.worker.messages import ttr_text

INLINE_THREADS: Final = 4
SLOW_S: Final = 0.25
"""A call that takes longer gains nothing by having no task. Nor does one that waits so long for a thread."""
REST_S: Final = 10.0
"""How long a handler gets tasks after a call that was slow, or needed a task."""
_IDLE_S = 60.0  # then a thread ends
_MORE_S = 60.0  # how much time a turn keeps while its call is slow
_NOT_BEGUN = InlineEnd(None, may_have_run=False)

_log = logging.getLogger("oncekeeper.worker")


class InlineSteps:
    """``context``: each call gets a copy. ``run_out``: has the node stop a running task, as at its time limit.
    ``has_threads``: whether plain functions may run on further threads."""

    def __init__(
        self,
        host: TaskHost,
        app: App,
        calls: Mapping[str, Calls],
        context: Context,
        run_out: Callable[[CurrentTask], None],
        has_threads: bool,
    ) -> None:
        self._host = host
        self._handlers = app.handlers
        self._context = context
        self._run_out = run_out
        self._threads = _Threads(lambda: host.at_thread_stop())
        self._resting_until_s: dict[str, float] = {}  # by handler
        self._calls: dict[str, Calls] = {}
        for name, each in calls.items():
            if each.run_inline is not None and (has_threads or each.info.is_async):
                self._calls[name] = with_own_app_context(replace(each, run=each.run_inline))
        self._queues_with_rate = {name for name, limit in app.queues.items() if limit.starts}

    def takes(self, handler: str, queue: str) -> bool:
        if handler not in self._calls or queue in self._queues_with_rate:
            return False
        return time.monotonic() >= self._resting_until_s.get(handler, 0)

    async def call(self, turn: CurrentTask, step: CurrentTask, body: bytes) -> InlineEnd:
        calls = self._calls[step.handler]
        loop = asyncio.get_running_loop()
        step = replace(step, ttr_ms=step.ttr_ms or calls.info.ttr_ms)
        began_s = time.monotonic()
        call = _Call()
        if calls.info.is_async:
            call.begin()
            own = HandlerTask(self._await(calls, step, body), loop=loop, context=self._context.copy())
            own.its = step
            own.add_done_callback(lambda _: call.finish(InlineEnd(None) if own.cancelled() else own.result()))
        else:
            self._threads.submit(call, partial(self._context.copy().run, self._call, calls, step, body))
        timer: asyncio.TimerHandle

        def watch() -> None:
            nonlocal timer
            if call.begin():  # no thread has taken it, and now none will
                call.finish(_NOT_BEGUN)
                return
            self._rest(step.handler)
            if 0 < step.ttr_ms < 1000 * (time.monotonic() - began_s):
                _log.error("the inline step %s has exceeded %s", step.handler, ttr_text(step.ttr_ms))
                self._run_out(turn)
                return
            turn.extend(_MORE_S)
            timer = loop.call_later(SLOW_S, watch)

        timer = loop.call_later(SLOW_S, watch)
        try:
            return await call.wait()
        finally:
            timer.cancel()

    def _rest(self, handler: str) -> None:
        self._resting_until_s[handler] = time.monotonic() + REST_S

    def _call(self, calls: Calls, step: CurrentTask, body: bytes) -> InlineEnd:
        attempt = self._begin(step, threading.get_ident())
        try:
            value = calls.run(step, calls.decode(body))
            return self._returned(calls, step, attempt, value)
        except BaseException as error:  # noqa: BLE001 - the step's task will meet it, and knows what it means
            return self._raised(step, attempt, error)

    async def _await(self, calls: Calls, step: CurrentTask, body: bytes) -> InlineEnd:
        attempt = self._begin(step, 0)
        try:
            value = await calls.run(step, calls.decode(body))
            return self._returned(calls, step, attempt, value)
        except BaseException as error:  # noqa: BLE001 - as in _call
            return self._raised(step, attempt, error)

    def _begin(self, step: CurrentTask, thread: int) -> RunningAttempt:
        attempt = step.__dict__[ATTEMPT] = RunningAttempt(self._host, Holding.REFUSED, Phase.RUNNING, thread)
        return attempt

    def _returned(self, calls: Calls, step: CurrentTask, attempt: RunningAttempt, value: object) -> InlineEnd:
        if forked:
            end_child()
        attempt.phase = Phase.ENDED
        if attempt.needs_task:  # it has caught the TaskNeeded, or one of its threads has got that
            self._rest(step.handler)
            return InlineEnd(None)
        result = calls.encode(value) if self._handlers[step.handler].keeps_for_runs else b"null"
        return InlineEnd(result if len(result) <= VALUE_BYTES_MAX else None)

    def _raised(self, step: CurrentTask, attempt: RunningAttempt, error: BaseException) -> InlineEnd:
        if forked:
            end_child(error)
        attempt.phase = Phase.ENDED
        attempt.has_raised = True
        if attempt.needs_task:
            self._rest(step.handler)
            return InlineEnd(None)
        _log.info("it goes on as a task, because it has raised %s", one_line(error))
        return InlineEnd(None, not issubclass(type(error), without_effect(self._handlers[step.handler])))


class _Call:
    """One call of a step. Any thread may begin and finish it."""

    def __init__(self) -> None:
        self._is_begun = threading.Lock()
        self._over = LoopSignal()
        self._end = _NOT_BEGUN

    def begin(self) -> bool:
        """Returns True for the first caller, which must ``finish`` it."""
        return self._is_begun.acquire(blocking=False)

    def finish(self, end: InlineEnd) -> None:
        self._end = end
        self._over.set()

    async def wait(self) -> InlineEnd:
        """Puts off a cancel of the turn until the call has ended. So the turn's next attempt comes after the call,
        or after the node has killed this process."""
        cancel: asyncio.CancelledError | None = None
        while not self._over.is_set:
            try:
                await self._over.wait()
            except asyncio.CancelledError as error:
                cancel = error
        if cancel is not None:
            raise cancel
        return self._end


_Queued = tuple[_Call, Callable[[], InlineEnd]]


class _Threads:
    """A pool whose threads end when they are idle, and then call ``at_stop``. Only one thread may submit."""

    def __init__(self, at_stop: Callable[[], None]) -> None:
        self._at_stop = at_stop
        self._work: SimpleQueue[_Queued] = SimpleQueue()
        self._lock = threading.Lock()  # guards the two counts
        self._threads = 0
        self._unfinished = 0

    def submit(self, call: _Call, function: Callable[[], InlineEnd]) -> None:
        self._work.put((call, function))
        with self._lock:
            self._unfinished += 1
            if self._threads < min(self._unfinished, INLINE_THREADS):
                thread = threading.Thread(target=self._serve, name="oncekeeper-inline", daemon=True)
                with suppress(RuntimeError):  # the machine lacks threads, so the step will get a task
                    Context().run(thread.start)  # it must inherit nothing of the turn
                    self._threads += 1

    def _serve(self) -> None:
        while (work := self._next()) is not None:
            call, function = work
            end = function() if call.begin() else None
            with self._lock:
                self._unfinished -= 1
            if end is not None:
                call.finish(end)
        self._at_stop()

    def _next(self) -> _Queued | None:
        while True:
            with suppress(Empty):
                return self._work.get(timeout=_IDLE_S)
            with self._lock:
                if self._work.empty():
                    self._threads -= 1
                    return None
