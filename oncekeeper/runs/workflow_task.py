"""The asyncio tasks of an async workflow."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Generator, Iterable
from contextvars import Context
from functools import partial
from types import FrameType
from typing import Any, TypeVar

from oncekeeper.errors import RunCancelled
from oncekeeper.runs.blocks import open_shields
from oncekeeper.runs.cancels import RunCancels
from oncekeeper.runs.handwritten import (
    CancelledAsInAsyncio,
    clauses_of,
    created_in_clean_up,
    waiting_frames,
)

T = TypeVar("T")


class WorkflowTask(asyncio.Task[T]):
    """Has the same place in a set at each replay, for example in what ``asyncio.wait`` returns.

    ``keeps_going``: whether the task ignores a ``cancel`` that comes now."""

    def __init__(
        self,
        number: int,
        coroutine: Coroutine[Any, Any, T],
        context: Context,
        cancels: RunCancels,
        keeps_going: Callable[[WorkflowTask[Any]], bool],
        **options: Any,
    ) -> None:
        self._number = number
        self.own_context = context
        self._coroutine = coroutine
        self._keeps_going = keeps_going
        super().__init__(_Border(coroutine, cancels), context=context, **options)

    def __hash__(self) -> int:
        return self._number

    @property
    def frames(self) -> Iterable[FrameType]:
        return waiting_frames(self._coroutine)

    @property
    def waits_in_clean_up(self) -> bool:
        return bool(clauses_of(self.frames))

    @property
    def is_cleaning_up(self) -> bool:
        clauses = self.own_context.get(created_in_clean_up)
        return bool(clauses) or self.waits_in_clean_up

    def cancel(self, msg: Any = None) -> bool:
        if self.done():  # asyncio would mark its error as seen
            return False
        # A timeout or a TaskGroup inside of a shield is in that shield itself, so it works as usual.
        around_caller = open_shields()
        for shield in open_shields(self.own_context):
            if shield not in around_caller:
                shield.kept_out[self] = partial(self.cancel, msg)
                return True
        return self._keeps_going(self) or super().cancel(msg)


class _Border(Coroutine[Any, Any, T]):
    """Lets the run's cancel pass between tasks as a plain error. asyncio would drop a CancelledError there."""

    def __init__(self, coroutine: Coroutine[Any, Any, T], cancels: RunCancels) -> None:
        if not asyncio.iscoroutine(coroutine):
            raise TypeError(f"a coroutine was expected, got {coroutine!r}")
        self._coroutine = coroutine
        self._cancels = cancels

    def send(self, value: Any) -> Any:
        return self._resume(self._coroutine.send, value)

    def throw(self, error: Any, *_: Any) -> Any:
        if isinstance(error, RunCancelled):
            error = self._cancels.adapted(error, waiting_frames(self._coroutine))
        return self._resume(self._coroutine.throw, error)

    @staticmethod
    def _resume(method: Callable[[Any], Any], value: Any) -> Any:
        try:
            return method(value)
        except CancelledAsInAsyncio as error:
            raise RunCancelled(str(error)) from None

    def close(self) -> None:
        self._coroutine.close()

    def __await__(self) -> Generator[Any, None, T]:
        return self._coroutine.__await__()
