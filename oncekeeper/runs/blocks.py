"""The ``with`` blocks of a workflow's function. An asyncio task is in the blocks in which it was created."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context, ContextVar

_shields: ContextVar[tuple[ShieldBlock, ...]] = ContextVar("oncekeeper_shields", default=())
_sagas: ContextVar[tuple[SagaBlock, ...]] = ContextVar("oncekeeper_sagas", default=())


def open_shields(context: Context | None = None) -> list[ShieldBlock]:
    """Returns the shields around the running code, or around the task with this context; the outermost first."""
    return [
        each for each in (_shields.get() if context is None else context.get(_shields, ())) if each.is_open
    ]


def sagas_here() -> tuple[SagaBlock, ...]:
    """Returns the sagas in which the running code is or was created; the outermost first."""
    return _sagas.get()


def end_if_outlived() -> None:
    """Ends an asyncio task that was created in a saga which is undone by now."""
    if not open_shields() and any(each.is_undone for each in sagas_here()):
        raise asyncio.CancelledError


class ShieldBlock:
    """A block that no cancel enters. ``strand`` returns the running asyncio task."""

    def __init__(self, strand: Callable[[], object]) -> None:
        self.is_open = False
        self.kept_out: dict[object, Callable[[], object]] = {}
        """For each asyncio task that somebody has cancelled meanwhile: what cancels it at the end of the block."""
        self._strand = strand
        self._outer: tuple[ShieldBlock, ...] = ()

    def __enter__(self) -> None:
        self.is_open = True
        self._outer = _shields.get()
        _shields.set((*self._outer, self))

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self.is_open = False
        _shields.set(self._outer)
        own = self.kept_out.pop(self._strand(), None)
        for cancel in self.kept_out.values():
            cancel()
        self.kept_out = {}
        # ``cancel`` would strike only at the next await, which may be behind the timeout that has called it.
        if own is not None and kind is None:
            raise asyncio.CancelledError


class SagaBlock:
    """A block that undoes its own steps if it raises. ``undo`` does that, and returns False if the error is none
    of the function's. While the block is open, it is among ``open_sagas``."""

    def __init__(
        self, undo: Callable[[BaseException, tuple[int, ...]], bool], open_sagas: set[SagaBlock]
    ) -> None:
        self.steps: list[int] = []
        self.is_undone = False
        self._open_sagas = open_sagas
        self._undo = undo
        self._outer: tuple[SagaBlock, ...] = ()

    def __enter__(self) -> None:
        self._open_sagas.add(self)
        self.is_undone = False
        self.steps = []
        self._outer = _sagas.get()
        _sagas.set((*self._outer, self))

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        self._open_sagas.discard(self)
        _sagas.set(self._outer)
        self.is_undone = error is not None and self._undo(error, tuple(self.steps))
