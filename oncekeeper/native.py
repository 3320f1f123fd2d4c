# A private module that defines public names. Programs import those from `oncekeeper`.
"""Handlers in C, C++, Rust and other languages that make shared libraries, as ``oncekeeper.h`` describes them."""

from __future__ import annotations

import ctypes
import os
import threading
from collections.abc import Callable
from typing import Any

from oncekeeper.context import CurrentTask
from oncekeeper.errors import ApplicationError, InDoubt
from oncekeeper.foreign import Embedded, ForeignError, result_of
from oncekeeper.raised.error_rule import no_effect
from oncekeeper.retries import GiveUp

DONE, FAILED, REFUSED, DOUBT = range(4)
LINES = 1  # _IOLBF in stdio.h: each line is written when it ends
FUNCTIONS = ("oncekeeper_handle", "oncekeeper_check", "oncekeeper_release")


class _Task(ctypes.Structure):
    """As in oncekeeper.h."""

    _fields_ = (
        ("id", ctypes.c_char_p),
        ("handler", ctypes.c_char_p),
        ("arguments", ctypes.c_char_p),
        ("fence", ctypes.c_uint64),
        ("attempt", ctypes.c_uint32),
        ("ttr_ms", ctypes.c_uint32),
    )


class _Call(threading.local):
    """What is passed to the library. Each thread uses the same objects again, because making them takes longer than
    the whole call."""

    def __init__(self) -> None:
        self.task = _Task()
        self.answer = ctypes.c_void_p()
        self.pointers = ctypes.pointer(self.task), ctypes.pointer(self.answer)
        self.told: tuple[str, int, int, int] | None = None  # the values in ``task``, except id and arguments

    def fill(self, task: CurrentTask, arguments: bytes) -> None:
        # The task before this one may have been interrupted here, or before its answer was taken.
        mine = self.task
        self.answer.value = None
        mine.id = task.id_text.encode()
        mine.arguments = arguments
        told = task.handler, task.fence, task.attempt, task.ttr_ms
        if self.told != told:
            self.told = None
            mine.handler = task.handler.encode()
            _, mine.fence, mine.attempt, mine.ttr_ms = told
            self.told = told


class NativeLibrary(Embedded):
    """A shared library that runs tasks. ``path`` is relative to the folder in which the application starts.

    If ``@app.task`` does not say otherwise, a process runs one of its tasks at a time (``kind="cpu"``), so a crash
    puts only that task in doubt."""

    kind = "cpu"

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self.path = os.fspath(path)
        self._call = _Call()
        self._functions: tuple[Callable[..., int], Callable[..., int], Callable[..., None]] | None = None

    def __repr__(self) -> str:
        return f"NativeLibrary({self.path!r})"

    def load(self) -> None:
        self._loaded()

    def _loaded(self) -> tuple[Callable[..., int], Callable[..., int], Callable[..., None]]:
        if self._functions is None:
            try:
                library = ctypes.CDLL(os.path.abspath(self.path))
            except OSError as error:
                raise ApplicationError(f"{self!r} cannot be loaded: {error}") from None
            if missing := [name for name in FUNCTIONS if not hasattr(library, name)]:
                raise ApplicationError(
                    f"{self!r} has no function {missing[0]}: oncekeeper.h says which ones it must have"
                )
            libc = ctypes.CDLL(None)
            # A worker's output is a pipe, so C buffers some thousand characters, and does not write them even when
            # the worker ends. Make it write each line at once.
            libc.setvbuf(ctypes.c_void_p.in_dll(libc, "stdout"), None, LINES, ctypes.c_size_t(0))
            handle, check, release = (getattr(library, name) for name in FUNCTIONS)
            release.argtypes = [ctypes.c_void_p]
            release.restype = None
            self._functions = handle, check, release
        return self._functions

    def run(self, task: CurrentTask, arguments: bytes) -> Any:
        handle, _, release = self._functions or self._loaded()
        call = self._call
        call.fill(task, arguments)
        ended = handle(*call.pointers)
        text = b""
        if pointer := call.answer.value:
            text = ctypes.string_at(pointer)
            call.answer.value = None
            release(pointer)
        if ended == DONE:
            return result_of(text) if text else None
        said = text.decode("utf-8", "replace") or "the library gave no reason"
        if ended == FAILED:
            raise no_effect(ForeignError(said))
        if ended == REFUSED:
            raise GiveUp(said)
        raise InDoubt(
            said if ended == DOUBT else f"{FUNCTIONS[0]} returned {ended}, which oncekeeper.h does not name"
        )

    def check(self, task: CurrentTask, arguments: bytes) -> bool | None:
        call = self._call
        call.fill(task, arguments)
        return {DONE: True, FAILED: False}.get(self._loaded()[1](call.pointers[0]))
