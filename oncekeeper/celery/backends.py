"""Decides what follows if the result backend cannot record that a task's code has returned.

The tracer would report a failure, and send what follows the task, too. So the task is in doubt instead, and its
canvas goes on after a check or a resolution. But a doubt would run a task with ``acks_late`` again. Such a task
waits for the backend, and is executed even if the backend never takes its result.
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
        try:
            mark_as_done(task_id, *args, **kwargs)
        except Exception as error:
            if isinstance(error, EncodeError) or (sends := sends_here()) is None or not sends.holds:
                raise
            if not sends.doubt_reruns:
                reason = InDoubt(f"it has returned, but the result backend could not record that: {error!r}")
                raise Interrupted(reason) from error
            _log.warning("it has returned, and waits until the result backend records that: %r", error)
            _wait_for(backend, task_id)
            sends.is_repeated = True  # the first call may have sent the callback of a chord
            mark_as_done(task_id, *args, **kwargs)  # after another error, Celery records a failure

    return mark


def _wait_for(backend: Any, task_id: str) -> None:
    until = time.monotonic() + OUTAGE_S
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
