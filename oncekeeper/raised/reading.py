"""Reads an error of the application. Any of its attributes may raise, but the functions here never do."""

from __future__ import annotations

import re
import sysconfig
from collections.abc import Iterator
from types import FrameType, FunctionType, ModuleType
from typing import Any

from oncekeeper.errors import InvalidTask
from oncekeeper.text.cutting import cut

LINE_CHARS_MAX = 500

_LIBRARY = re.compile(
    rf"<frozen |{re.escape(sysconfig.get_path('stdlib'))}[/\\]|.*[/\\](site|dist)-packages[/\\]"
)
_OURS = re.compile(r"oncekeeper\.(?!examples\.|chaos\.(?!testing\.))")


def is_a(error: object, *kinds: type) -> bool:
    """Like ``isinstance``, but does not read the object's ``__class__``, which could raise."""
    return issubclass(type(error), kinds)


def field_of(kind: type, name: str, of: object) -> Any:
    """Reads a field that Python itself keeps, without running code of a subclass."""
    return vars(kind)[name].__get__(of)


def single(error: BaseException) -> Iterator[BaseException]:
    """Yields the errors in a group, such as an asyncio.TaskGroup raises, or the error itself."""
    if is_a(error, BaseExceptionGroup):
        for each in field_of(BaseExceptionGroup, "exceptions", error):
            yield from single(each)
    else:
        yield error


def causes(error: BaseException) -> list[BaseException]:
    """Returns the errors that directly led to this one, including one that ``raise ... from None`` hides."""
    found = [field_of(BaseException, "__cause__", error), field_of(BaseException, "__context__", error)]
    if is_a(error, BaseExceptionGroup):
        found += field_of(BaseExceptionGroup, "exceptions", error)
    return [each for each in found if each is not None]


def chain(error: BaseException) -> Iterator[BaseException]:
    """Yields the error and all errors that led to it."""
    seen: set[int] = set()
    waiting = [error]
    while waiting:
        if id(each := waiting.pop()) not in seen:
            seen.add(id(each))
            yield each
            waiting += causes(each)


def frames(error: BaseException) -> list[FrameType]:
    """Returns the frames of the error's traceback: first the one that caught it, last the one that raised it."""
    found = []
    trace = field_of(BaseException, "__traceback__", error)
    while trace is not None:
        found.append(trace.tb_frame)
        trace = trace.tb_next
    return found


def module_of(part: object) -> str:
    """Returns the name of the module of a frame, a class or a function, or a module's own name; else ""."""
    name = None
    if type(part) is FrameType:
        name = part.f_globals.get("__name__")
    elif type(part) is FunctionType:
        name = part.__module__
    elif is_a(part, type):
        name = field_of(type, "__module__", part)
    elif is_a(part, ModuleType):
        name = field_of(ModuleType, "__dict__", part).get("__name__")
    return name if type(name) is str else ""


def is_ours(frame: FrameType) -> bool:
    return bool(_OURS.match(module_of(frame)))


def application_frames(error: BaseException) -> list[FrameType]:
    """Returns the ``frames`` of the application's own functions."""
    foreign = [frame for frame in frames(error) if not is_ours(frame)]
    # If there are library frames only, the application itself is installed as a library.
    return [frame for frame in foreign if not _LIBRARY.match(frame.f_code.co_filename)] or foreign


def one_line(error: BaseException) -> str:
    """Returns the error as one short line, ``ValueError: its text``. An InvalidTask is our own,
    and needs no type name."""
    text = text_of(error)
    name = field_of(type, "__name__", type(error))
    if is_a(error, InvalidTask):
        return cut(text, LINE_CHARS_MAX)
    return cut(f"{name}: {text}" if text else str(name), LINE_CHARS_MAX)


def text_of(error: BaseException) -> str:
    try:
        return encodable(" ".join(str(error).split()))
    except BaseException:  # noqa: BLE001 - the __str__ of a user's error may fail; then only its type is shown
        return "(its text cannot be had)"


def encodable(text: str) -> str:
    """Replaces characters that cannot be encoded as UTF-8 (lone surrogates),
    because a report cannot contain them."""
    return text.encode("utf-8", "backslashreplace").decode()
