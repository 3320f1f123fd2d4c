"""Interrupts a task's code at its time limits, and when it is revoked with ``terminate``.

One thread of the worker watches all tasks. It sends SIGUSR1 to the main thread, whose signal handler raises in the
task's code. Celery kills the process at a hard limit. Here the task first gets ``Interrupted``, so that its end is
known, and the process is killed only if that does not help. Then endings.py records the failure.
"""

from __future__ import annotations

import logging
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from celery.exceptions import SoftTimeLimitExceeded, Terminated, TimeLimitExceeded

from oncekeeper import TimeIsUp
from oncekeeper.celery import revokes

_TICK_S = 0.05
_LOOK_S = 0.5  # between two checks for a revoke
_GRACE_S = 3.0  # how long a terminated task may take to end

_log = logging.getLogger("oncekeeper.celery")


class Interrupted(BaseException):
    """Ends a task's code, also if it catches every ``Exception``. Its argument is Celery's error for the reason."""


@dataclass(eq=False)
class Watched:
    soft_s: float | None
    hard_s: float | None
    is_revoked: Callable[[str], bool]
    kill: Callable[[], None]
    is_main: bool = False
    started: float = 0.0
    look_at: float = 0.0
    was_interrupted: bool = False
    terminated_at: float | None = None
    error: BaseException | None = None
    """What the signal handler raises next."""


class Interrupter:
    def __init__(self) -> None:
        self._watched: set[Watched] = set()
        self._main: Watched | None = None
        self._has_work = threading.Event()

    def start(self) -> None:
        if threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGUSR1, self._raise)
        threading.Thread(target=self._watch, name="oncekeeper-celery", daemon=True).start()

    @contextmanager
    def watching(self, task: Watched) -> Iterator[None]:
        task.started = time.monotonic()
        task.look_at = task.started + _LOOK_S
        task.is_main = threading.current_thread() is threading.main_thread()
        self._watched.add(task)
        if not self._has_work.is_set():
            self._has_work.set()
        try:
            if task.is_main:
                self._main = task
            yield
        except TimeIsUp as error:  # on a thread, or from `oncekeeper task cancel --running`
            if task.terminated_at is not None:
                raise Interrupted(Terminated(None)) from error
            raise
        finally:
            if task.is_main:
                self._main = None
            self._watched.discard(task)

    def _raise(self, *_: object) -> None:
        if (task := self._main) is not None and (error := task.error) is not None:
            task.error = None
            raise error

    def _watch(self) -> None:
        while self._has_work.wait():
            time.sleep(_TICK_S)
            self._has_work.clear()
            for task in list(self._watched):
                self._has_work.set()
                try:
                    self._interrupt_if_due(task, time.monotonic())
                except Exception as error:  # noqa: BLE001 - the next check tries again
                    _log.warning("it is not known whether a running task was revoked: %s", error)

    def _interrupt_if_due(self, task: Watched, now: float) -> None:
        if task.soft_s and now - task.started >= task.soft_s:
            task.soft_s = None
            self._interrupt(task, SoftTimeLimitExceeded())
        elif task.hard_s and now - task.started >= task.hard_s:
            limit = task.hard_s
            task.hard_s = None
            self._interrupt(task, Interrupted(TimeLimitExceeded(limit)))
        elif now < task.look_at:
            return
        elif task.terminated_at is not None:
            task.look_at = now + 10 * _LOOK_S
            task.kill()
        else:
            task.look_at = now + _LOOK_S
            if task.is_revoked(revokes.TERMINATE):
                task.terminated_at = now
                task.look_at = now + _GRACE_S if task.is_main else now
                self._interrupt(task, Interrupted(Terminated(signal.SIGTERM.value)))
            elif not task.was_interrupted and task.is_revoked(revokes.INTERRUPT):
                task.was_interrupted = True
                self._interrupt(task, SoftTimeLimitExceeded())

    def _interrupt(self, task: Watched, error: BaseException) -> None:
        if task is self._main:
            task.error = error
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)
