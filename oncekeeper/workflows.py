# Public: programs import this module by its name.
"""What the function of a workflow can call, besides tasks and other workflows (docs/guides/workflows.md).

The function is called again and again, and must then do the same. So it gets the time, chance and messages only
from here, and leaves every effect to a step.
"""

from __future__ import annotations

import os
import uuid
from collections.abc import Sequence
from contextlib import AbstractContextManager
from datetime import UTC, datetime
from typing import Any, overload

from oncekeeper.context import attempt_of, need_own_task, running_task
from oncekeeper.errors import InvalidTask, OncekeeperError, RunCancelled, StepFailed
from oncekeeper.handle import Handle
from oncekeeper.message.envelope import EPOCH, MS, TIME_MS_MAX
from oncekeeper.message.times import Duration, duration_ms
from oncekeeper.runs.entries import Receiving, Slept
from oncekeeper.runs.function_call import FunctionCall
from oncekeeper.runs.step_errors import StepError
from oncekeeper.runs.workflow import Workflow
from oncekeeper.runs.workflow_run import MessageKind, StreamItem, WorkflowRun, check_name, text_of, type_of
from oncekeeper.submits import inherited
from oncekeeper.submitter import Submitter

__all__ = [
    "MessageKind",
    "RunCancelled",
    "StepError",
    "StepFailed",
    "StreamItem",
    "Workflow",
    "WorkflowRun",
    "changed",
    "commit",
    "emit",
    "first",
    "now",
    "publish",
    "random",
    "receive",
    "receive_async",
    "run_id",
    "saga",
    "scheduled_at",
    "settled",
    "shield",
    "sleep",
    "sleep_async",
    "uuid4",
]


_WAIT_MS_MAX = 100 * 366 * 86_400_000


def _call(name: str) -> FunctionCall:
    call: FunctionCall | None = inherited.workflow.get()
    if call is None:
        raise OncekeeperError(
            f"{name}() works only in the function of a workflow that was submitted, and in no step"
        )
    return call


def _wait_ms(field: str, duration: Duration) -> int:
    try:
        milliseconds = duration_ms(duration)
    except ValueError as error:
        raise InvalidTask(field, str(error)) from None
    if milliseconds > _WAIT_MS_MAX:
        raise InvalidTask(field, f"must be at most 100 years, not {duration}")
    return max(0, milliseconds)  # a deadline may have passed


# --- time -------------------------------------------------------------------------------------------------------


def _sleep(call: FunctionCall, how_long: Duration | datetime) -> Slept:
    if not isinstance(how_long, datetime):
        return call.sleep_for(_wait_ms("sleep", how_long))
    if how_long.utcoffset() is None:
        raise InvalidTask("sleep", f"{how_long.isoformat()} names no time zone: give it a tzinfo")
    return call.sleep_for(0, until_ms=min(max(1, (how_long - EPOCH) // MS), TIME_MS_MAX))


def sleep(how_long: Duration | datetime, /) -> None:
    """Waits for seconds, "3d" or a timedelta, or until a datetime. The run holds no worker meanwhile."""
    call = _call("sleep")
    call.replay.wait([_sleep(call, how_long)])


async def sleep_async(how_long: Duration | datetime, /) -> None:
    """Like ``sleep``, while the run's other coroutines go on. ``asyncio.sleep`` works, too."""
    call = _call("sleep_async")
    await call.until(_sleep(call, how_long))


def now() -> datetime:
    """Returns the time in UTC. A replay gets the same time."""
    call = _call("now")
    return datetime.fromtimestamp(call.recorded("now", lambda: call.now_ms) / 1000, UTC)


def scheduled_at() -> datetime | None:
    """Returns the time for which a schedule has started this run, in UTC, however late it has begun. None for other
    runs, and for one that somebody has fired by hand."""
    began = _call("scheduled_at").history.began
    return EPOCH + began.scheduled_ms * MS if began and began.scheduled_ms else None


def random() -> float:
    """Returns a random number from 0 to below 1. A replay gets the same number."""
    return float(_call("random").recorded("random", lambda: (int.from_bytes(os.urandom(7)) >> 3) / 2**53))


def uuid4() -> uuid.UUID:
    """Returns a random UUID. A replay gets the same one."""
    return uuid.UUID(_call("uuid4").recorded("uuid4", uuid.uuid4))


# --- messages ---------------------------------------------------------------------------------------------------


def _receive(
    name: str | MessageKind[Any], kind: Any, timeout: Duration | None
) -> tuple[FunctionCall, Receiving, Any]:
    if isinstance(name, MessageKind):
        kind = name.kind
        name = name.name
    call = _call("receive")
    timeout_ms = None if timeout is None else _wait_ms("timeout", timeout)
    return call, call.awaiting(check_name(name), timeout_ms), type_of(kind)


@overload
def receive[T](name: MessageKind[T], /) -> T: ...
@overload
def receive[T](name: MessageKind[T], /, *, timeout: Duration | None) -> T | None: ...
@overload
def receive[T](name: str, kind: type[T], /) -> T: ...
@overload
def receive[T](name: str, kind: type[T], /, *, timeout: Duration | None) -> T | None: ...
@overload
def receive(name: str, kind: Any = ..., /, *, timeout: Duration | None = None) -> Any: ...
def receive(name: str | MessageKind[Any], kind: Any = Any, /, *, timeout: Duration | None = None) -> Any:
    """Returns the next message of this name, as the type ``kind``; None if the timeout comes first. A message that
    comes later is left for the next ``receive``. One that does not fit the type is skipped, and the timeline says
    so."""
    call, wait, returns = _receive(name, kind, timeout)
    while True:
        call.replay.wait([wait])
        is_over, value = call.take(wait, returns)
        if is_over:
            return value


@overload
async def receive_async[T](name: MessageKind[T], /) -> T: ...
@overload
async def receive_async[T](name: MessageKind[T], /, *, timeout: Duration | None) -> T | None: ...
@overload
async def receive_async[T](name: str, kind: type[T], /) -> T: ...
@overload
async def receive_async[T](name: str, kind: type[T], /, *, timeout: Duration | None) -> T | None: ...
@overload
async def receive_async(name: str, kind: Any = ..., /, *, timeout: Duration | None = None) -> Any: ...
async def receive_async(
    name: str | MessageKind[Any], kind: Any = Any, /, *, timeout: Duration | None = None
) -> Any:
    """Like ``receive``, while the run's other coroutines go on. If it is cancelled, it takes no message."""
    call, wait, returns = _receive(name, kind, timeout)
    while True:
        await call.until(wait)
        is_over, value = call.take(wait, returns)
        if is_over:
            return value


# --- steps ------------------------------------------------------------------------------------------------------


@overload
def first[H: Handle[Any] | WorkflowRun[Any]](steps: Sequence[H], /) -> H: ...
@overload
def first[H: Handle[Any] | WorkflowRun[Any]](
    steps: Sequence[H], /, *, timeout: Duration | None
) -> H | None: ...
def first[H: Handle[Any] | WorkflowRun[Any]](
    steps: Sequence[H], /, *, timeout: Duration | None = None
) -> H | None:
    """Waits until one of these steps or children has ended, well or not, and returns its handle; None if the
    timeout comes first. The others go on."""
    call = _call("first")
    handles = [*steps]
    if not handles:
        raise InvalidTask("steps", "must not be empty", "first")
    ids = [(each._task if isinstance(each, WorkflowRun) else each).task_id for each in handles]
    at = call.steps.first(ids, None if timeout is None else _wait_ms("timeout", timeout))
    return None if at is None else handles[at]


def changed(name: str, /, *, or_called: Submitter[..., Any] | Workflow[..., Any] | None = None) -> bool:
    """Returns False in a run that had passed this place before the call was there, and True in all others. So old
    runs keep the old steps, and new ones take the new. A name gives the same answer until the run restarts.

    ``or_called``: also return True in a run that has called this task here. That is for a step that was deployed
    without a branch at first."""
    return _call("changed").replay.has_branched(check_name(name), or_called.handler.name if or_called else "")


def settled(name: str, /) -> None:
    """Takes the place of ``changed(name)`` when no run of the old way is left, and the code has only the new one.
    Remove it when all runs that have called ``changed(name)`` are over."""
    _call("settled").replay.has_branched(check_name(name), is_binding=False)


# --- undos ------------------------------------------------------------------------------------------------------


def saga() -> AbstractContextManager[None, None]:
    """Returns a ``with`` block that undoes its own steps if an error leaves it, and then raises that error. If it
    ends well, its steps are undone with those of the run. While it undoes, the run's other coroutines wait."""
    return _call("saga").saga()


def commit() -> None:
    """Makes the steps that the run has started so far final, so that nothing undoes them. Inside of ``saga()``,
    that holds only for the steps of that block. It leaves out the blocks that are open in other coroutines.
    Raises RunCancelled if a cancel has come first."""
    _call("commit").commit()


def shield() -> AbstractContextManager[None, None]:
    """Returns a ``with`` block that no cancel enters: neither that of the run, nor one of asyncio from outside. Its
    steps, children and waits go on to their ends. It is for clean-ups in ``except`` and ``finally``."""
    return _call("shield").shield()


# --- what others see --------------------------------------------------------------------------------------------


def run_id() -> str:
    """Returns the id of the run, for example for the address of a webhook."""
    return _call("run_id").history.run


def publish(name: str, value: object, /) -> None:
    """Sets a value that programs read with ``run.value(name)``."""
    _call("publish").publish(check_name(name), text_of(value, "value"))


def emit(value: object, /) -> None:
    """Appends an item to the stream that programs follow with ``run.stream()``.

    A step may call it, too, and readers get the item while the step still runs. There it waits only while over
    8 MiB are unsent, and an async step calls it without ``await``. In a task that is no step, or that is called as
    a plain function, it does nothing. In all other code it raises OncekeeperError."""
    text = text_of(value, "item")
    call: FunctionCall | None = inherited.workflow.get()
    if call is not None:
        call.emit(text)
    elif (task := running_task()) is not None:
        need_own_task(task)  # a node takes items only from the attempt that has claimed the step
        if (items := attempt_of(task).items) is not None:
            items.emit(task, text)
    elif not inherited.in_plain_call.get():
        raise OncekeeperError(
            "emit() works only in the function of a workflow that was submitted, or in a task"
        )
