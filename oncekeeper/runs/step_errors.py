"""Brings an error of the application from a step to the function of its workflow (no I/O).

Only JSON travels: the names of the error's classes, its ``args`` and its fields. The workflow's worker looks the
names up among the subclasses of StepError that it has imported, and calls none of their code.
"""

from __future__ import annotations

from contextlib import suppress
from functools import cache
from typing import Any, Final

import msgspec

from oncekeeper.errors import StepFailed
from oncekeeper.retries import GiveUp

DATA_CHARS_MAX: Final = 1_000
"""The data are copied into the histories of the run and of its parents, and into their tasks."""

_known: dict[str, type] = {}


class StepError(GiveUp):
    """A base for errors of your own that a workflow catches by their class, as in ``except CardDeclined``. Like
    GiveUp, it says that the task had no effect, and is not tried again.

    The workflow gets an error that is also a StepFailed. It has the ``args``, and the attributes without a leading
    underscore, as plain JSON values. Those without a JSON form are left out, and so are those beyond 1,000 bytes.
    """

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        if not issubclass(cls, _Relayed):
            _known[path_of(cls)] = cls


class _Relayed(StepFailed):
    """The first base of the class that the workflow gets. So no method of the application's class replaces ours."""

    _text: str
    _data: bytes
    __eq__ = object.__eq__
    __hash__ = object.__hash__

    def __str__(self) -> str:
        return self._text

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._text!r})"


_known[f"{__name__}.StepError"] = StepError


class _ErrorData(msgspec.Struct):
    classes: list[str]
    """The error's own class is the first."""
    args: list[Any] = []
    fields: dict[str, Any] = {}


def data_of(error: BaseException) -> bytes:
    """Returns the JSON that stands for a StepError; null for any other error."""
    if isinstance(error, _Relayed):
        return error._data
    if not isinstance(error, StepError):
        return b"null"
    data = _ErrorData([path_of(each) for each in type(error).__mro__ if path_of(each) in _known])
    for name, value in vars(error).items():
        if not name.startswith("_"):
            data = _if_it_fits(data, fields={**data.fields, name: value})
    return msgspec.json.encode(_if_it_fits(data, args=[*error.args]))


def _if_it_fits(data: _ErrorData, **more: object) -> _ErrorData:
    longer = msgspec.structs.replace(data, **more)
    with suppress(
        TypeError, ValueError, OverflowError, RecursionError, msgspec.MsgspecError
    ):  # it is no JSON
        if len(text := msgspec.json.encode(longer)) <= DATA_CHARS_MAX:
            return msgspec.json.decode(text, type=_ErrorData)
    return data


def relayed(failure: StepFailed, text: bytes) -> StepFailed:
    """Returns the failure as an instance of the step's own error, or of its nearest base that the code has."""
    data = msgspec.json.decode(text, type=_ErrorData | None)
    kind = next((_known[path] for path in data.classes if path in _known), None) if data else None
    if data is None or kind is None:
        return failure
    builtin: Any = next(each for each in kind.__mro__ if each.__module__ == "builtins")
    error: StepFailed = builtin.__new__(_joined(kind))
    BaseException.__init__(error, *data.args)
    own = {"error_class": failure.error_class, "_text": str(failure), "_data": text}
    vars(error).update(vars(failure) | data.fields | own)
    return error


def is_relayed(error: BaseException) -> bool:
    return isinstance(error, _Relayed)


@cache
def _joined(kind: type) -> type:
    return type(kind.__name__, (_Relayed, kind), {"__module__": kind.__module__})


def path_of(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"
