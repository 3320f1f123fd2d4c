"""Lets a handler's submit, or its question for earlier results, wait for a task log that is away.

An error would fail the task, perhaps after its effect. The submit cannot return at once either: without its note,
it would be lost if the task later counts as executed (oncekeeper/submits/owned.py).
"""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Callable

from oncekeeper.context import CurrentTask, attempt_of
from oncekeeper.errors import LogUnusable, SubmitFailed, UnknownSubmit
from oncekeeper.log.port import TooLarge

_AGAIN_S = 0.2

_log = logging.getLogger("oncekeeper.client")


def patiently[T](task: CurrentTask, act: Callable[[], T], what: str = "a submit") -> T:
    """Calls ``act`` until the log can be reached. Raises its last error if the task must not wait any longer."""
    began_s = None
    while True:
        try:
            return act()
        except (LogUnusable, SubmitFailed, UnknownSubmit) as error:
            host = attempt_of(task).host
            waited_s = 0.0 if began_s is None else time.monotonic() - began_s
            if host is None or isinstance(error.__cause__, TooLarge) or blocks_loop():
                raise
            if host.suspend(task):
                began_s = time.monotonic()
            elif not host.may_wait(waited_s):
                raise
            if began_s is None:
                _log.warning("%s waits until the task log can be reached: %s", what, error)
                began_s = time.monotonic()
        task.extend(task.ttr_ms / 1000)
        time.sleep(_AGAIN_S)


def blocks_loop() -> bool:
    """Whether the caller is a coroutine. Its wait would hold up all others."""
    asyncio = sys.modules.get("asyncio")
    return asyncio is not None and asyncio._get_running_loop() is not None
