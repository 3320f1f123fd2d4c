"""Closes what a command has opened. Its process may go on, as after Django's ``call_command``."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar

_of_command: ContextVar[ExitStack] = ContextVar("oncekeeper_command")


@contextmanager
def running_command() -> Iterator[None]:
    with ExitStack() as stack:
        stack.callback(_of_command.reset, _of_command.set(stack))
        yield


def after_command(close: Callable[[], None]) -> None:
    """Calls ``close`` when the command that this thread runs has ended. Outside of a command, it does nothing."""
    if (stack := _of_command.get(None)) is not None:
        stack.callback(close)
