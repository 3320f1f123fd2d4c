# A private module that defines public names. Programs import those from `oncekeeper`.
"""What a check answers, and what a class must offer to serve as the check of many handlers."""

from __future__ import annotations

from collections.abc import Coroutine, Mapping
from contextlib import AbstractContextManager
from typing import Any, Protocol, runtime_checkable

import msgspec

from oncekeeper.context import CurrentTask


class Found(msgspec.Struct, frozen=True):
    """A check returns this in place of True if it also knows what the handler returned, or would have returned."""

    result: Any


Answer = bool | Found | Coroutine[Any, Any, bool | Found | None] | None


@runtime_checkable
class CheckStrategy(Protocol):
    """Finds out whether a task took effect. Give an instance of such a class as ``on_doubt``.

    Both methods run in worker processes, possibly in several threads at the same time. An attribute
    ``absent_after`` is the default of that option for its handlers: give it 0 if the first False is sure.
    """

    def recording(self, task: CurrentTask) -> AbstractContextManager[object]:
        """Returns a context manager. Each run of the handler happens inside of it, in the same thread or asyncio
        task. An error at its exit says that the task had no effect, as a refused commit does. If the effect may
        stand, raise InDoubt."""
        ...

    def took_effect(self, task: CurrentTask, arguments: Mapping[str, Any]) -> Answer:
        """Returns whether the task took effect, or None if that is unknown now. It may be async. ``arguments``: by
        name.

        The handler has raised, or its process has ended. If the answer is still False
        after the handler's ``absent_after``, the task runs again.
        """
        ...
