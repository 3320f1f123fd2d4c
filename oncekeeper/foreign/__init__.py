"""What all handlers in other languages share. A Python function gives the handler its name and types. Its tasks run
elsewhere, and get their arguments as a JSON text.

``Endpoint`` (oncekeeper/endpoint.py) sends them over HTTP. ``NativeLibrary`` and ``JavaClass`` run them in the
worker process: ``oncekeeper.h`` and ``Handler.java`` in this folder say what such code must have.
"""

from __future__ import annotations

import functools
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import TYPE_CHECKING, Any

import msgspec

from oncekeeper.context import CurrentTask, current_task
from oncekeeper.conversion.parameters import signature_of
from oncekeeper.conversion.signature import encode_json
from oncekeeper.errors import InvalidHandler, OncekeeperError
from oncekeeper.message.decoding_errors import UNDECODABLE
from oncekeeper.message.envelope import BODY_BYTES_MAX

if TYPE_CHECKING:
    from oncekeeper.handlers import Handler


class ForeignError(OncekeeperError):
    """A handler in another language failed. That counts like an error of a handler in Python, unless the program
    has said that the task had no effect."""


class Foreign:
    """Runs tasks in another language. It is also a check strategy, which asks the same program whether a task took
    effect: give it as ``on_doubt``."""

    kind: str | None = None
    """The default for the option ``kind`` of ``@app.task``."""

    def _packer(self, function: Callable[..., Any]) -> Callable[[tuple[Any, ...], Mapping[str, Any]], bytes]:
        """Returns a function that makes the JSON text of a call's arguments."""
        if hasattr(function, "handler"):  # a Task: its Python body would run instead of the foreign code
            raise InvalidHandler(f"{function!r}: write @app.task above the decorator of {self!r}")
        names = tuple(signature_of(function).parameters)
        return lambda args, kwargs: encode_json(dict(zip(names, args, strict=False), **kwargs))

    def verify(self, handler: Handler) -> None:
        """Raises InvalidHandler if the tasks of this handler do not run here."""
        if getattr(handler.function, "foreign", None) is not self:
            raise InvalidHandler(
                f"{handler.name}: on_doubt={self!r} can only tell of tasks that it got: write its own decorator "
                "(@….handler) directly above the function"
            )

    def recording(self, task: CurrentTask) -> AbstractContextManager[object]:
        return nullcontext()


class Embedded(Foreign, ABC):
    """Code in another language that is loaded into the worker processes."""

    def handler[**P, R](self, function: Callable[P, R]) -> Callable[P, R]:
        """Makes a handler whose tasks this code runs. Only the name and the types of ``function`` count: its body
        is never run."""
        pack = self._packer(function)

        @functools.wraps(function)
        def run(*args: P.args, **kwargs: P.kwargs) -> R:
            result: R = self.run(current_task(), pack(args, kwargs))
            return result

        run.foreign = self  # type: ignore[attr-defined]
        return run

    @abstractmethod
    def load(self) -> None:
        """Loads the code into this process. Raises ApplicationError if that is not possible."""

    @abstractmethod
    def run(self, task: CurrentTask, arguments: bytes) -> Any:
        """Runs a task, and returns its result."""

    @abstractmethod
    def check(self, task: CurrentTask, arguments: bytes) -> bool | None:
        """Returns whether a task took effect, or None if the code cannot tell."""

    def took_effect(self, task: CurrentTask, arguments: Mapping[str, Any]) -> bool | None:
        return self.check(task, encode_json(arguments))


def load(functions: Iterable[Callable[..., Any]]) -> None:
    """Loads all code into this process that the tasks of these functions need."""
    for code in dict.fromkeys(getattr(function, "foreign", None) for function in functions):
        if isinstance(code, Embedded):
            code.load()


class AnswerIsNoJson:
    """Stands for a result that cannot be used. The task has taken effect, but the worker drops the result, because
    this object has no JSON form. `oncekeeper why` shows the name of this class as the reason."""


def result_of(text: bytes) -> Any:
    """Returns the result that a program in another language has given as JSON. An empty text means None."""
    with suppress(*UNDECODABLE):
        if len(text) <= BODY_BYTES_MAX:
            return msgspec.json.decode(text) if text else None
    return AnswerIsNoJson()
