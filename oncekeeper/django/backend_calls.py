"""Calls the function of one of Django's tasks, as a worker calls a handler of its own."""

from __future__ import annotations

import asyncio
import inspect
import logging
import threading
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from types import AsyncGeneratorType, GeneratorType
from typing import Any

from asgiref.sync import async_to_sync, iscoroutinefunction

from oncekeeper.context import current_task
from oncekeeper.django.backend_api import normalize_json
from oncekeeper.errors import InvalidHandler, TimeIsUp

_log = logging.getLogger("oncekeeper.django")


def call(task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Returns what the function of Django's Task returns, in Django's form for JSON if it has one."""
    if iscoroutinefunction(task.func):
        value = _OnOwnLoop(partial(task.acall, *args, **kwargs)).run()
    else:
        value = task.call(*args, **kwargs)
    if _is_generator_of(task.func, value):
        raise InvalidHandler(
            f"{task.module_path}: a function with yield cannot be a task: nothing of it has run"
        )
    try:
        return normalize_json(value)
    except Exception, SystemExit:  # noqa: BLE001 - an error here would say that the task had no effect
        return value  # the worker converts or drops it, as for every handler


def _is_generator_of(function: Callable[..., Any], value: object) -> bool:
    code = getattr(inspect.unwrap(function), "__code__", None)
    if type(value) is GeneratorType:
        return value.gi_code is code
    return type(value) is AsyncGeneratorType and value.ag_code is code


class _OnOwnLoop:
    """Runs a coroutine with ``async_to_sync``, as Django's backends do, and lets the worker cancel it.

    The worker stops a thread by raising TimeIsUp in it. That would not help here: the thread waits for a lock,
    and the coroutine goes on in another thread."""

    def __init__(self, function: Callable[[], Awaitable[Any]]) -> None:
        self._function = function
        self._lock = threading.Lock()
        self._running: asyncio.Task[Any] | None = None
        self._is_stopped = False
        self._returned: list[Any] = []

    def run(self) -> Any:
        """Raises TimeIsUp if the coroutine was cancelled, however it then ended. So its task is in doubt."""
        try:
            with current_task().stopped_by(self._stop):
                async_to_sync(self._main)()
        except (Exception, SystemExit, asyncio.CancelledError) as error:
            if self._is_stopped:
                raise TimeIsUp from error
            if not self._returned:
                raise
            _log.exception("the task has returned, but its event loop did not close")
        if self._is_stopped:
            raise TimeIsUp
        return self._returned[0]

    async def _main(self) -> None:
        with self._lock:
            if self._is_stopped:
                return
            self._running = asyncio.current_task()
        value = await self._function()
        with self._lock:
            self._returned.append(value)

    def _stop(self) -> None:
        with self._lock:
            if self._returned:
                return
            self._is_stopped = True
            if self._running is not None:
                with suppress(RuntimeError):  # the loop is closed, because the coroutine has raised
                    self._running.get_loop().call_soon_threadsafe(self._running.cancel)
