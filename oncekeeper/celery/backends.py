"""Decides what follows if the result backend cannot record that a task's code has returned.

The tracer would report a failure, and send what follows the task, too. So the task is in doubt instead, and its
canvas goes on after a check or a resolution. But a doubt would run a task with ``acks_late`` again. Such a task
waits for the backend, and is executed even if the backend never takes its result.

The backend may be in the cluster's own database. So while the cluster cannot be reached either, every task waits.
"""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any

from kombu.exceptions import EncodeError

from oncekeeper import InDoubt, current_task
from oncekeeper.celery import chords
from oncekeeper.celery.interrupter import Interrupted
from oncekeeper.celery.sends import sends_here

OUTAGE_S = 600.0
_AGAIN_S = 0.5
_EXTEND_S = 60
_GUARDED = "_oncekeeper_guarded"

_log = logging.getLogger("oncekeeper.celery")


def guard(backend: Any) -> None:
    """Changes a backend object, unless that has been done. Celery makes one for each thread."""
    if not getattr(backend, _GUARDED, False):
        setattr(backend, _GUARDED, True)
        chords.guard(backend)
        backend.mark_as_done = _guarded(backend, backend.mark_as_done)


def _guarded(backend: Any, mark_as_done: Callable[..., None]) -> Callable[..., None]:
    @wraps(mark_as_done)
    def mark(task_id: str, *args: Any, **kwargs: Any) -> None:
        if (sends := sends_here()) is None or not sends.holds:
            mark_as_done(task_id, *args, **kwargs)
            return
        sends.end_code()
        try:
            mark_as_done(task_id, *args, **kwargs)
        except Exception as error:
            if isinstance(error, EncodeError):
                raise
            was_away = sends.await_cluster()
            if not (sends.doubt_reruns or was_away):
                raise _doubt(error) from error
            _log.warning("it has returned, and waits until the result backend records that: %r", error)
            _wait_for(backend, task_id, OUTAGE_S if sends.doubt_reruns else _EXTEND_S)
            sends.is_repeated = True  # the first call may have sent the callback of a chord
            try:
                mark_as_done(task_id, *args, **kwargs)
            except Exception as again:
                if sends.doubt_reruns:
                    raise  # Celery records a failure
                raise _doubt(again) from again

    return mark


def _doubt(error: Exception) -> Interrupted:
    return Interrupted(InDoubt(f"it has returned, but the result backend could not record that: {error!r}"))


def _wait_for(backend: Any, task_id: str, wait_s: float) -> None:
    until = time.monotonic() + wait_s
    while time.monotonic() < until:
        current_task().extend(_EXTEND_S)
        try:
            with closing_databases():
                backend.get_state(task_id)
        except Exception:  # noqa: BLE001 - each backend has errors of its own
            time.sleep(_AGAIN_S)
        else:
            return


@contextmanager
def closing_databases() -> Iterator[None]:
    """The result backend may use Django's connections. Celery closes these only around its own tasks."""
    try:
        yield
    finally:
        databases = sys.modules.get("django.db")
        if databases is not None and sys.modules["django.conf"].settings.configured:
            databases.connections.close_all()
