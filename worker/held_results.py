"""Lets quick tasks go on while their results wait for a shared write (``keep_result=True``).

A write takes as long as a hundred quick tasks. So a thread buffers the results of such tasks, runs the next ones,
and stores all results together after a few milliseconds. Until then the state bytes of these tasks stay "started",
and they are not reported. If the worker dies in these milliseconds, they are in doubt.

Coroutines hold nothing. Each waits for its result, and those that end in one iteration of the event loop share a
write.

A task that is in doubt for this reason uses up no retry. Only results of first attempts are held. If one result
cannot be stored, the others are written without it.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Executor
from contextvars import Context
from functools import partial
from typing import Any, ClassVar

from oncekeeper.errors import InDoubt
from oncekeeper.raised.error_rule import ErrorOutcome
from oncekeeper.raised.reading import one_line
from oncekeeper.worker.failures import Failure, failure_of, leave
from oncekeeper.worker.frames import Leftover
from oncekeeper.worker.messages import Ended
from oncekeeper.worker.result_writer import ResultWriter, Unstored
from oncekeeper.worker.work_journal import State

HELD_MAX = 1000
"""A thread stops holding results when its own, plus those that wait for the log, reach this number."""
HELD_BYTES_MAX = 1 << 20
HOLD_NS = 5_000_000
QUICK_NS = 1_000_000  # after a task that took longer, the results are stored at once
WATCH_S = 0.02  # if the next task is slow, held results wait at most twice this long


class HeldResult(Unstored):
    """What an attempt returns in place of the handler's value, if the result is not stored yet."""

    only_stores: ClassVar[bool] = True
    job: Any = None
    """An object whose ``states`` are the state bytes of this task's Work in the work journal."""
    position: int = 0
    """Of its task in that Work."""
    started_ns: int = 0
    ended_ns: int = 0

    def leftover(self) -> Leftover:
        return Leftover(self.result.text)

    def failure(self) -> Failure:
        """Returns how its task ended, if there is a note or an error."""
        if self.error is None:
            return Failure(Ended.DONE, self.note)
        return failure_of(not_stored(self.error), lambda _: ErrorOutcome.DOUBT, b"")

    @property
    def reported(self) -> bytes | None:
        """The result for the node's history."""
        return None if self.error is not None or self.result.text == b"null" else self.result.text


def not_stored(error: Exception) -> InDoubt:
    """Returns InDoubt for a result that was not stored. The task took effect, so it must not count as failed."""
    doubt = InDoubt(f"it ended, but its result could not be stored: {one_line(error)}")
    doubt.__cause__ = error
    return doubt


class HeldResults:
    """The results that one thread holds. ``on_over`` gets them in order, after they are stored and the journal
    shows their tasks as finished. It may be called on another thread."""

    _watched: ClassVar[set[HeldResults]] = set()
    """Those of all threads that hold results now. The watcher, a thread of its own, stores the results of one that
    stays here for long."""
    _has_news = threading.Event()
    """Wakes the watcher."""
    _watcher_starts = threading.Lock()
    """Whoever acquires it starts the watcher, and keeps it. So only one is started."""

    def __init__(self, writer: ResultWriter, on_over: Callable[[Sequence[HeldResult]], object]) -> None:
        self._writer = writer
        self._on_over = on_over
        self._held: deque[HeldResult] = deque()
        """The results that are not stored yet, oldest first."""
        self._storing = threading.Lock()
        """Held during a write, because both the thread and the watcher may write."""
        self._room = 0
        """How many more results may be held before the next write."""
        self._bytes = 0
        """The size of the results that were held since ``store`` last returned."""
        self._until_ns = 0
        """When the thread must stop holding, and store them."""
        self.last: HeldResult | None = None
        """The result that was held last. None after ``store`` has returned."""
        self.may_go_on = False
        """Whether the thread may run another task before it calls ``store``."""

    def hold(self, one: HeldResult, job: Any, position: int, started_ns: int, ended_ns: int) -> bool:
        """Holds a result, and returns ``may_go_on``."""
        one.job = job
        one.position = position
        one.started_ns = started_ns
        one.ended_ns = ended_ns
        self._held.append(one)
        if self.last is None:
            self._room = HELD_MAX - self._writer.waiting if self._watch() else 0
            self._bytes = 0
            self._until_ns = ended_ns + HOLD_NS
        self.last = one
        self._room -= 1
        self._bytes += len(one.result.text)
        has_room = self._room > 0 and self._bytes < HELD_BYTES_MAX
        self.may_go_on = has_room and ended_ns < self._until_ns and ended_ns - started_ns < QUICK_NS
        return self.may_go_on

    def store(self) -> None:
        """Returns when each result is stored or has failed."""
        self._watched.discard(self)
        self._store()
        self.last = None

    def _store(self) -> None:
        with self._storing:
            if not (some := [self._held.popleft() for _ in range(len(self._held))]):
                return
            self._writer.store(some, lambda: None)
            # Set the state bytes only after the write: the node takes "finished" to mean that the result is stored.
            finished = int(State.FINISHED)
            for each in some:
                if each.error is None:
                    each.job.states[each.position] = finished
            self._on_over(some)

    def _watch(self) -> bool:
        """Lets another thread store these results if the next task is slow. Returns False if there is no thread."""
        self._watched.add(self)
        if self._has_news.is_set():
            return True
        if self._watcher_starts.acquire(blocking=False):
            try:
                threading.Thread(target=self._run_watcher, name="held results", daemon=True).start()
            except RuntimeError:
                self._watcher_starts.release()
                return False
        self._has_news.set()
        return True

    @classmethod
    def _run_watcher(cls) -> None:
        try:
            while cls._has_news.wait():
                before = cls._watched.copy()
                time.sleep(WATCH_S)
                for slow in before & cls._watched:
                    if slow._held:
                        slow._store()
                cls._has_news.clear()
                if cls._watched:
                    cls._has_news.set()
        except BaseException as error:  # noqa: BLE001 - the ends of tasks would be lost
            leave(error)


class AwaitedResults:
    """Stores the results of coroutines. Only for the thread of one event loop."""

    def __init__(self, threads: Callable[[], Executor]) -> None:
        self._threads = threads
        self._waiting: list[tuple[Unstored, asyncio.Future[None]]] = []
        """The results for the next write, each with the future that its coroutine awaits."""

    def store(self, writer: ResultWriter, one: Unstored) -> asyncio.Future[None]:
        """Returns a future that is done when ``one`` is stored or has failed."""
        loop = asyncio.get_running_loop()
        if not self._waiting:
            loop.call_soon(self._write, writer, context=Context())
        self._waiting.append((one, over := loop.create_future()))
        return over

    def _write(self, writer: ResultWriter) -> None:
        loop = asyncio.get_running_loop()
        waiting = self._waiting
        self._waiting = []

        def end(error: BaseException | None) -> None:
            for one, over in waiting:
                if not one.is_over:
                    one.error = RuntimeError(one_line(error) if error else "no write was made")
                if not over.done():  # otherwise its task was cancelled
                    over.set_result(None)

        work = partial(writer.store, [one for one, _ in waiting], lambda: None)
        try:
            loop.run_in_executor(self._threads(), work).add_done_callback(lambda done: end(done.exception()))
        except RuntimeError as error:  # no thread can be started
            end(error)
