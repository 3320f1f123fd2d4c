"""What it means for a task that its handler has raised an exception, and what the node is told of it.

An exception is an object of the application, so reading any of its attributes may raise. The functions here guard
against that, and never raise.

By raising, a handler says that the task had no effect. But some errors can strike at any line, also after the
effect, and the worker itself causes them: TimeIsUp, and a lack of memory or threads. Such a task is in doubt.
"""

from __future__ import annotations

import errno
import os
import traceback
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, NoReturn

from oncekeeper import handlers
from oncekeeper.errors import (
    AlreadyExecuted,
    InDoubt,
    InvalidHandler,
    InvalidTask,
    SecondTransaction,
    TimeIsUp,
)
from oncekeeper.retries import AFTER_MS_MAX, GiveUp, Retry
from oncekeeper.text.cutting import cut, cut_start
from oncekeeper.worker.causes import Cause, cause_of, cause_of_text
from oncekeeper.worker.messages import ERROR_CHARS_MAX, TRACE_CHARS_MAX, Ended
from oncekeeper.worker.work_journal import State

TRACE_FRAMES = 6
_TOLD_CHARS = 300  # how much of an error's line is in a task's story
_REMARK = "_oncekeeper_remark"
_OURS = (os.path.dirname(__file__), handlers.__file__)
_NO_THREAD = "can't start new thread"  # the text of CPython's RuntimeError


MARKS = {
    Ended.DONE: State.FINISHED,
    Ended.RAISED: State.FAILED,
    Ended.INVALID: State.REFUSED,
    Ended.CRASHED: State.STARTED,  # "failed" would testify that there was no effect
}
"""What the work journal says of a task whose handler has raised."""


class Failure(NamedTuple):
    """How a task ended whose handler has raised. The fields are those of ``Part``."""

    ended: Ended
    error: str = ""
    trace: str = ""
    cause: Cause | None = None
    again_ms: int = 0


def failure_of(error: BaseException, is_final: Callable[[BaseException], bool], body: bytes) -> Failure:
    """Returns how the task with this body ended. ``is_final``: as ``Handler.is_final``."""
    if _is(error, AlreadyExecuted):
        return Failure(Ended.DONE)
    line = one_line(error)
    try:
        cause = cause_of(error, line, body)
    except BaseException:  # noqa: BLE001 - then the text alone names the cause
        cause = cause_of_text(line)
    return Failure(
        ended_by(error, is_final), _with_remark(error, line), short_trace(error), cause, _again_ms(error)
    )


def leave(error: BaseException) -> NoReturn:
    """Ends this worker at once, because it cannot report how a task ended. The node reads its marks instead."""
    try:
        traceback.print_exception(error)
    finally:
        os._exit(1)


def add_remark(error: BaseException, remark: str) -> None:
    """Lets ``failure_of`` add a sentence to the error's line. The sentence does not change the cause."""
    _field(BaseException, "__dict__", error)[_REMARK] = remark


def _with_remark(error: BaseException, line: str) -> str:
    remark = _field(BaseException, "__dict__", error).pop(_REMARK, "")
    if not remark:
        return line
    room = max(_TOLD_CHARS - len(remark) - 2, _TOLD_CHARS // 3)  # the traceback has the whole text
    line = line.rstrip(".") if len(line) <= room else cut(line, room)
    return cut(f"{line}. {remark}", ERROR_CHARS_MAX)


def ended_by(error: BaseException, is_final: Callable[[BaseException], bool]) -> Ended:
    if _is(error, InDoubt):
        return Ended.CRASHED  # the task is in doubt, although the process has not crashed
    # The handler itself is wrong, so another try would end in the same way. Part of its effect may have been
    # committed.
    if _is(error, SecondTransaction, InvalidHandler):
        return Ended.INVALID
    # Libraries wrap a MemoryError in errors of their own. So only Retry and GiveUp say that there was no effect.
    if not _is(error, Retry, GiveUp) and any(map(_is_shortage, _chain(error))):
        return Ended.CRASHED
    try:
        return Ended.INVALID if is_final(error) else Ended.RAISED
    except BaseException:  # noqa: BLE001 - an error that cannot be examined is an ordinary failure
        return Ended.RAISED


def _is_shortage(error: BaseException) -> bool:
    if _is(error, OSError):
        number = _field(OSError, "errno", error)
        return type(number) is int and number == errno.ENOMEM
    return _is(error, MemoryError) or (type(error) is RuntimeError and _text(error) == _NO_THREAD)


def _chain(error: BaseException) -> Iterator[BaseException]:
    """Yields the error and all errors that led to it, including those that ``raise ... from None`` hides."""
    seen: set[int] = set()
    waiting: list[BaseException | None] = [error]
    while waiting:
        each = waiting.pop()
        if each is None or id(each) in seen:
            continue
        seen.add(id(each))
        yield each
        waiting += (_field(BaseException, "__cause__", each), _field(BaseException, "__context__", each))
        if _is(each, BaseExceptionGroup):
            waiting += _field(BaseExceptionGroup, "exceptions", each)


def is_by_interruption(error: BaseException) -> bool:
    """Whether a handler that was interrupted ended by TimeIsUp, or by an error that TimeIsUp has caused.

    Libraries may fail when they are interrupted. For example, a rollback raises an error of its own if the COMMIT
    was sent already. Such an error does not say that the task had no effect. Only the handler can say so, by
    ``raise ... from`` where it has caught TimeIsUp.
    """
    seen: set[int] = set()
    each: BaseException | None = error
    while each is not None and id(each) not in seen:
        if _is(each, BaseExceptionGroup):  # of a handler that runs an event loop of its own
            return any(_is(inner, TimeIsUp) for inner in _chain(each))
        if _is(each, TimeIsUp):
            return True
        cause, context = _field(BaseException, "__cause__", each), _field(BaseException, "__context__", each)
        is_declared = _field(BaseException, "__suppress_context__", each) and _is(context, TimeIsUp)
        if is_declared or _is(each, AlreadyExecuted):
            return False
        seen.add(id(each))
        each = context if cause is None else cause
    return False


def _again_ms(error: BaseException) -> int:
    if not _is(error, Retry):
        return 0
    try:
        after_ms = error.after_ms  # type: ignore[attr-defined]
        return 0 if after_ms is None else min(max(1, int(after_ms)), AFTER_MS_MAX)
    except BaseException:  # noqa: BLE001 - a subclass that has not called Retry.__init__: the usual delay counts
        return 0


def one_line(error: BaseException) -> str:
    """Returns the error as one short line, ``ValueError: its text``. An InvalidTask is our own,
    and needs no type name."""
    text, name = _text(error), _field(type, "__name__", type(error))
    if _is(error, InvalidTask):
        return cut(text, ERROR_CHARS_MAX)
    return cut(f"{name}: {text}" if text else str(name), ERROR_CHARS_MAX)


def _text(error: BaseException) -> str:
    try:
        return _encodable(" ".join(str(error).split()))
    except BaseException:  # noqa: BLE001 - the __str__ of a user's error may fail; then only its type is shown
        return "(its text cannot be had)"


def short_trace(error: BaseException) -> str:
    """The last frames of a traceback, without the worker's own."""
    tb = _field(BaseException, "__traceback__", error)
    while tb is not None and tb.tb_next is not None and tb.tb_frame.f_code.co_filename.startswith(_OURS):
        tb = tb.tb_next
    try:
        lines = traceback.format_exception(type(error), error, tb, limit=-TRACE_FRAMES)
    except BaseException:  # noqa: BLE001 - it reads attributes of the error; the frames can be shown without them
        lines = [*traceback.format_tb(tb, limit=-TRACE_FRAMES), one_line(error)]
    # Without the first cut, a long text of the error would push out its frames and the path of its class.
    text = _encodable("".join(cut(line, TRACE_CHARS_MAX // 2).removesuffix("\n") + "\n" for line in lines))
    return cut_start(text, TRACE_CHARS_MAX)


def _encodable(text: str) -> str:
    """Replaces characters that cannot be encoded as UTF-8 (lone surrogates),
    because a report cannot contain them."""
    return text.encode("utf-8", "backslashreplace").decode()


def _is(error: object, *kinds: type) -> bool:
    """Like ``isinstance``, but does not read the object's ``__class__``, which could raise."""
    return issubclass(type(error), kinds)


def _field(kind: type, name: str, of: object) -> Any:
    """Reads a field that Python itself keeps, without running code of a subclass."""
    return vars(kind)[name].__get__(of)
