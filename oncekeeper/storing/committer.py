"""Stores the submits of one program, and lets those that come at the same time share a commit.

A thread that finds the log free stores its submit at once. Otherwise it puts the submit into a queue, as
coroutines always do, and a thread of this module stores the whole queue. So no caller works for others, and an
error that interrupts a caller, such as Ctrl-C, concerns only its own submit.

If the program has *company* (other programs or threads submit at the same time), the shared writer commits for it.
If the writer does not store a submit, for whatever reason, the program stores it by itself. That is safe also if
the writer has stored it: the ids are the same.

A signal handler or TimeIsUp may interrupt a caller at the start of any function, and after any call of a built-in
function. So callers use only plain locks, and call nothing before they release one. ``threading.Condition`` would
stay locked.

A program has company when its threads share a commit, or when another program commits at the same time.
It waits two seconds for the writer's answer. If the writer had
stored the task, SQLite and PostgreSQL recognise one with a key or a due time, and ``was_new`` is None for a key.
Any other task is then in the log twice, and runs once.
"""

from __future__ import annotations

import atexit
import os
import threading
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import Context
from copy import copy
from typing import TYPE_CHECKING, Final

from oncekeeper.errors import KeyConflict
from oncekeeper.host.own_threads import in_thread
from oncekeeper.log.group_commit import Batches, Outcome
from oncekeeper.log.port import UnknownAppend
from oncekeeper.storing.log_handle import LogHandle
from oncekeeper.storing.writer_link import WriterLink
from oncekeeper.storing.writer_protocol import MAYBE_STORED, NOT_STORED

if TYPE_CHECKING:
    import asyncio

SHARED_BYTES_MAX: Final = 32 << 10
"""A larger submit gets a commit of its own. It would gain little, and keep the small ones waiting."""
GROUP_BYTES_MAX: Final = 64 << 10
_BATCH_BYTES: Final = 400  # about what a batch needs beside its tasks
_TASK_BYTES: Final = 64  # the same for a task beside its body
IDLE_S: Final = 2.0
_FORK_CHECK_S: Final = 1.0  # a thread in the queue looks this often whether it is in a forked child


class _Waiting:
    """A submit in the queue, and the thread or coroutine that waits for it."""

    __slots__ = ("batches", "future", "outcome", "size", "stored")

    def __init__(self, batches: Batches, future: asyncio.Future[Outcome] | None = None) -> None:
        self.batches = batches
        self.size = _size_of(batches)
        self.future = future
        self.outcome: Outcome = None
        self.stored = threading.Lock()
        self.stored.acquire()


class Committer:
    """Safe for threads. ``writer``: None on systems that have no shared writer."""

    def __init__(self, log: LogHandle, writer: WriterLink | None) -> None:
        self._log = log
        self._writer = writer
        self._pending: deque[_Waiting] = deque()
        self._wakeup = threading.Lock()  # released to wake the queue's thread
        self._serving = threading.Lock()  # the queue's thread holds it
        self._finishes_at_exit = False
        self._pid = os.getpid()

    def store(self, batches: Batches) -> Outcome:
        """Stores one submit, and returns when its outcome is known."""
        is_small = _size_of(batches) <= SHARED_BYTES_MAX
        lock = self._log.lock
        try:  # around ``acquire``, too: another thread may raise TimeIsUp in this one at any moment
            if lock.acquire(not is_small):
                return self._commit([batches])[0] if is_small else self._by_itself([batches])[0]
        finally:
            try:  # noqa: SIM105 - ``suppress`` is a call
                lock.release()
            except RuntimeError:  # another thread has it
                pass
        waiting = _Waiting(batches)
        self._enqueue(waiting)
        while not waiting.stored.acquire(timeout=_FORK_CHECK_S):
            if os.getpid() != self._pid:
                return UnknownAppend("a signal handler has forked, and the parent goes on with this submit")
        return waiting.outcome

    async def store_async(self, batches: Batches) -> Outcome:
        """Like ``store``, for a coroutine. If the coroutine is cancelled, the submit is still stored."""
        import asyncio  # not at the top: programs without an event loop would wait for its import

        future: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
        waiting = _Waiting(batches, future)
        if waiting.size <= SHARED_BYTES_MAX:
            self._enqueue(waiting)
            return await future
        return await in_thread(self.store, batches)

    def close(self) -> None:
        """Stores the rest of the queue first: submits of cancelled coroutines and of interrupted threads. Otherwise
        the queue's thread would store them later, and open the closed log again."""
        with self._log.lock:
            self._store_pending()
            if self._writer is not None:
                self._writer.close()

    def close_in_child(self) -> None:
        """Closes the socket to the writer. Otherwise the child could take its parent's answer, or cause a second
        answer."""
        if self._writer is not None:
            self._writer.close()

    # --- the queue --------------------------------------------------------------------------------------------

    def _enqueue(self, waiting: _Waiting) -> None:
        self._pending.append(waiting)
        if self._wakeup.locked():
            with suppress(RuntimeError):  # another thread was quicker
                self._wakeup.release()
        if self._serving.locked():
            return
        if not self._finishes_at_exit:
            atexit.register(_finish, weakref.ref(self))
            self._finishes_at_exit = True
        thread = threading.Thread(target=self._serve_pending, name="oncekeeper-submits", daemon=True)
        try:
            # The thread must not inherit the context of the handler or request that starts it.
            Context().run(thread.start)
        except RuntimeError:  # the interpreter is shutting down, or may have no more threads
            self._store_pending()

    def _serve_pending(self) -> None:
        # Look at the queue again after the release: a caller may have joined it just before, and started no thread.
        while self._pending and self._serving.acquire(blocking=False):
            try:
                self._store_pending()
                while self._wakeup.acquire(timeout=IDLE_S):
                    self._store_pending()
            finally:
                self._serving.release()

    def _store_pending(self) -> None:
        while self._pending:
            with self._log.lock:
                if not (group := self._take_group()):
                    return
                try:
                    outcomes = self._commit([each.batches for each in group])
                except Exception as error:  # noqa: BLE001 - the callers raise it, and would else wait for ever
                    outcomes = [error, *(copy(error) for _ in group[1:])]
            _tell(group, outcomes)

    def _take_group(self) -> list[_Waiting]:
        group: list[_Waiting] = []
        room = GROUP_BYTES_MAX
        while self._pending and self._pending[0].size <= room:
            group.append(self._pending.popleft())
            room -= group[-1].size
        return group

    # --- a commit; the caller holds the log's lock ------------------------------------------------------------

    def _commit(self, submits: Sequence[Batches]) -> list[Outcome]:
        writer = self._writer
        if writer is None or not writer.is_ready:
            outcomes = self._by_itself(submits)
            if writer is not None and (len(submits) > 1 or self._log.has_met_others):
                writer.want()
            return outcomes
        return after_answer(submits, writer.store(submits), self._by_itself)

    def _by_itself(self, submits: Sequence[Batches]) -> list[Outcome]:
        outcomes, grown = self._log.commit(submits)
        if grown and self._log.is_file:
            self._log.wake(grown)
        return outcomes


def _size_of(batches: Batches) -> int:
    size = 0
    for batch in batches:
        size += _BATCH_BYTES + _TASK_BYTES * len(batch.bodies)
        if size > SHARED_BYTES_MAX:
            break
        for body in batch.bodies:
            size += len(body)
    return size


def _finish(reference: weakref.ref[Committer]) -> None:
    """Stores the rest of the queue when the program ends. The queue may still have submits of cancelled
    coroutines."""
    committer = reference()
    if (
        committer is not None
        and committer._pid == os.getpid()
        and (committer._pending or committer._serving.locked())
    ):
        with committer._log.lock:  # also waits for a commit that has begun
            committer._store_pending()


def after_answer(
    submits: Sequence[Batches],
    answers: Sequence[int | None],
    by_itself: Callable[[Sequence[Batches]], list[Outcome]],
) -> list[Outcome]:
    """Returns the outcomes of submits that the shared writer was given. Calls ``by_itself`` for those that it has
    not confirmed. The simulator runs this, too."""
    outcomes: list[Outcome] = [*answers]
    if NOT_STORED in answers or MAYBE_STORED in answers:
        left = [at for at, answer in enumerate(answers) if answer in (NOT_STORED, MAYBE_STORED)]
        for at, outcome in zip(left, by_itself([submits[at] for at in left]), strict=True):
            outcomes[at] = outcome if answers[at] == NOT_STORED else _after_unknown(outcome)
    return outcomes


def _after_unknown(outcome: Outcome) -> Outcome:
    """Returns what became of a submit that the shared writer may have stored, and that was then tried again."""
    if isinstance(outcome, KeyConflict | UnknownAppend):
        return outcome  # a conflict is permanent, so the writer cannot have stored the submit either
    if isinstance(outcome, Exception):
        return UnknownAppend(f"the shared writer could not confirm them, and then: {outcome}")
    return None if outcome else outcome  # the tasks that were known may be the writer's copies


def _tell(group: Sequence[_Waiting], outcomes: Sequence[Outcome]) -> None:
    """Wakes the callers, and each event loop only once."""
    by_loop: dict[asyncio.AbstractEventLoop, list[_Waiting]] = {}
    for waiting, outcome in zip(group, outcomes, strict=True):
        waiting.outcome = outcome
        if waiting.future is None:
            waiting.stored.release()
        else:
            by_loop.setdefault(waiting.future.get_loop(), []).append(waiting)
    for loop, some in by_loop.items():
        with suppress(RuntimeError):  # the loop is closed, so nobody waits any more
            loop.call_soon_threadsafe(_resolve, some)


def _resolve(some: Sequence[_Waiting]) -> None:
    for waiting in some:
        if waiting.future is not None and not waiting.future.cancelled():
            waiting.future.set_result(waiting.outcome)
