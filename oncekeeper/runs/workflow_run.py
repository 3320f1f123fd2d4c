"""The handle of a run: through it a program sends messages, asks for the result, and follows the stream."""

from __future__ import annotations

import asyncio
import logging
import math
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Generic, Literal, NamedTuple, TypeVar, overload

import msgspec

from oncekeeper.client import Client
from oncekeeper.conversion.returns import Returns
from oncekeeper.errors import (
    ClusterUnreachable,
    InvalidTask,
    ResultLost,
    ResultTimeout,
    RunCancelled,
    TaskFailed,
    UnencodableResult,
    UnknownTask,
)
from oncekeeper.handle import Handle, seconds_of
from oncekeeper.host.own_threads import OwnThreads, in_thread
from oncekeeper.message.times import Duration
from oncekeeper.message.validation import check_key
from oncekeeper.runs.entries import RunState
from oncekeeper.runs.names import message_key
from oncekeeper.runs.steps import check_size
from oncekeeper.submits import inherited
from oncekeeper.submits.options import Options
from oncekeeper.submitter import Submitter

T = TypeVar("T")

NAME_CHARS_MAX = 200
_WAIT_S = 20.0  # how long a node may wait before it answers
_VIRTUAL_WAIT_S = 400 * 86_400.0  # in the cluster in memory, which answers only once
_UNREACHABLE_S = 10.0  # as for a task's result
_PAUSE_S = 0.1
_FOLLOW_MS = 1_000  # a coroutine that is cancelled leaves its thread behind for so long
_FOLLOWERS_MAX = 256
"""``stream_async`` follows so many streams of a process without delay, and polls for further ones."""
_followers = OwnThreads("oncekeeper-streams", _FOLLOWERS_MAX)
_free_followers = threading.Semaphore(_FOLLOWERS_MAX)
_NO_RESULT: Any = object()
_IS_GONE = "has no history: it has ended too long ago, or the task log was restored to a time before it began"
_OF_TASK: dict[str, RunState] = {"dead": "failed", "cancelled": "cancelled"}


class MessageKind(Generic[T]):  # noqa: UP046 - T must be invariant, which a type checker would not infer
    """The name of a message together with its type. With it, a type checker compares ``send`` and ``receive``."""

    @overload
    def __init__(self, name: str, kind: type[T]) -> None: ...
    @overload
    def __init__(self: MessageKind[Any], name: str, kind: Any) -> None: ...
    def __init__(self, name: str, kind: Any) -> None:
        self.name = check_name(name)
        self.kind = kind


class _Item[T](NamedTuple):
    cursor: str
    value: T


class StreamItem(_Item[T]):
    """An item of a run's stream: a tuple of ``cursor`` and ``value``. To go on behind it, pass its ``cursor`` as
    ``after``.

    If a step has emitted it, ``step`` is the id of that step, and ``is_first`` marks the first item of an attempt.
    Then drop all earlier items of that step, because it runs again.

    With ``is_cut`` it is a notice that ``step`` may lack its last items, for example because its worker has died.
    Its ``value`` is None. You get notices only if you ask for them, by ``notices=True``."""

    step: str = ""
    is_first: bool = False
    is_cut: bool = False

    def __repr__(self) -> str:
        if self.is_cut:
            return f"StreamItem(cursor={self.cursor!r}, step={self.step!r}, is_cut=True)"
        return super().__repr__()


def check_name(name: object) -> str:
    if not isinstance(name, str) or not 0 < len(name) <= NAME_CHARS_MAX or not name.isprintable():
        raise InvalidTask("name", f"must be a text of 1 to {NAME_CHARS_MAX} printable characters")
    return name


def text_of(value: object, field: str) -> bytes:
    """Returns the JSON of a message, a published value or an item. Raises InvalidTask."""
    try:
        return check_size(field, Returns(field, type(value), False, False).encode(value))
    except UnencodableResult as error:
        raise InvalidTask(field, str(error).partition("the result")[2].lstrip(": ")) from None


def converter(kind: Any) -> Callable[[Any], Any]:
    """Returns a function that converts a plain JSON value to this type, or raises."""
    return type_of(kind).convert


def type_of(kind: Any) -> Returns:
    return Returns("", kind, False, False)


class WorkflowRun[R]:
    """One run of a workflow. ``id`` is also the id of the task that starts it, and ``was_new`` is as in
    ``Handle``."""

    def __init__(self, task: Handle[R], messages: Submitter[..., Any]) -> None:
        self._task = task
        self._messages = messages
        self.id = task.id
        self.was_new = task.was_new

    # --- messages -----------------------------------------------------------------------------------------------

    @overload
    def send(self, name: MessageKind[T], value: T, *, key: str | None = None) -> None: ...
    @overload
    def send(self, name: str, value: object = None, *, key: str | None = None) -> None: ...
    def send(self, name: str | MessageKind[Any], value: object = None, *, key: str | None = None) -> None:
        """Stores a message for the run, as durably as ``submit`` stores a task, and raises the same errors. The run
        need not wait for it yet, or even have begun. Of several messages with one ``key``, it gets only the
        first."""
        self._sender(key).submit(**self._arguments(name, value))

    @overload
    async def send_async(self, name: MessageKind[T], value: T, *, key: str | None = None) -> None: ...
    @overload
    async def send_async(self, name: str, value: object = None, *, key: str | None = None) -> None: ...
    async def send_async(
        self, name: str | MessageKind[Any], value: object = None, *, key: str | None = None
    ) -> None:
        await self._sender(key).submit_async(**self._arguments(name, value))

    @overload
    def send_in(
        self, transaction: object, name: MessageKind[T], value: T, *, key: str | None = None
    ) -> None: ...
    @overload
    def send_in(
        self, transaction: object, name: str, value: object = None, *, key: str | None = None
    ) -> None: ...
    def send_in(
        self,
        transaction: object,
        name: str | MessageKind[Any],
        value: object = None,
        *,
        key: str | None = None,
    ) -> None:
        """Sends a message if and only if ``transaction`` commits. See ``Task.submit_in``."""
        self._sender(key).submit_in(transaction, **self._arguments(name, value))

    def _sender(self, key: str | None) -> Submitter[..., Any]:
        if key is not None:
            check_key(key)
            check_key(key := message_key(self.id, key))
        # In a workflow the message is no step, so the run does not wait for it.
        options = Options(key, submit_now=inherited.workflow.get() is not None)
        return Submitter(self._messages.app, self._messages.handler, options)

    def _arguments(self, name: str | MessageKind[Any], value: object) -> dict[str, Any]:
        text = text_of(value, "value")
        if isinstance(name, MessageKind):
            if refusal := type_of(name.kind).refusal(msgspec.json.decode(text)):
                raise InvalidTask("value", refusal, name.name)
            name = name.name
        return {"run": self.id, "name": check_name(name), "value": msgspec.Raw(text)}

    # --- questions ----------------------------------------------------------------------------------------------

    def _request(self, method: str, what: str, **given: Any) -> dict[str, Any]:
        inherited.refuse_in_workflow("ask the cluster about a run")
        client: Client = self._messages.app.client
        return client._ask_about_run(method, self.id, what, given)

    def _patiently(self, what: str, deadline: float, may_wait: bool = True, **params: str) -> dict[str, Any]:
        """Asks, and lets the node wait for news. Outlasts an election. Waits for the run to begin first."""
        silent_until = math.inf
        has_task = False
        while True:
            left_s = max(0.0, deadline - time.monotonic())
            try:
                most_s = _VIRTUAL_WAIT_S if self._messages.app.client._runs_while_asked else _WAIT_S
                return self._request(
                    "GET", what, wait_ms=math.ceil(1000 * min(most_s, left_s)) * may_wait, **params
                )
            except ClusterUnreachable as error:
                silent_until = min(silent_until, time.monotonic() + _UNREACHABLE_S)
                may_pass = error._is_told_by_node and deadline < math.inf
                outwaits = may_pass or self._messages.app.client._outwaits_nodes
                if time.monotonic() >= (deadline if outwaits else min(deadline, silent_until)):
                    raise
                time.sleep(_PAUSE_S)
            except UnknownTask:
                if has_task:
                    raise ResultLost(f"run {self.id} {_IS_GONE}") from None
                if not may_wait and self._task.status() not in ("executed", *_OF_TASK):
                    return {
                        "state": "pending",
                        "items": [],
                        "next": params.get("after", ""),
                        "is_over": False,
                    }
                with suppress(ResultLost):
                    self._task.result(None if deadline == math.inf else left_s)
                has_task = True

    def status(self) -> RunState:
        """Returns "pending" (it has not begun), "running", "stopped" (it needs other code, or a person), "failed",
        "succeeded" or "cancelled"."""
        for _ in range(2):
            with suppress(UnknownTask):
                state: RunState = self._request("GET", "result")["state"]
                return state
            if (of_task := self._task.status()) != "executed":
                return _OF_TASK.get(of_task, "pending")
        raise UnknownTask(f"run {self.id} {_IS_GONE}", 404)

    async def status_async(self) -> RunState:
        return await in_thread(self.status)

    def result(self, timeout: Duration | None = None) -> R:
        """Waits until the run has ended, and returns its result. Raises TaskFailed, RunCancelled or ResultTimeout.
        In a workflow, only the result of a child can be asked for."""
        if inherited.workflow.get() is not None:
            return self._task.result(timeout)
        deadline = _deadline(timeout)
        while (result := self._result_in(self._patiently("result", deadline), deadline)) is _NO_RESULT:
            pass
        return result  # type: ignore[no-any-return]

    async def result_async(self, timeout: Duration | None = None) -> R:
        """Like ``result``. It holds no thread while it waits."""
        if inherited.workflow.get() is not None:
            return await self._task.result_async(timeout)
        deadline = _deadline(timeout)
        pauses = _Pauses(self._messages.app.client)
        while True:
            answer = await in_thread(lambda: self._patiently("result", deadline, pauses.may_wait))
            if (result := self._result_in(answer, deadline)) is not _NO_RESULT:
                return result  # type: ignore[no-any-return]
            await pauses.sleep()

    def _result_in(self, answer: dict[str, Any], deadline: float) -> Any:
        state = answer["state"]
        if state == "succeeded":
            return self._task._typed(answer["result"])
        if state == "failed":
            raise TaskFailed(f"run {self.id} has failed: {answer['error']}", state)
        if state == "cancelled":
            raise RunCancelled(f"run {self.id}: {answer['error']}")
        if time.monotonic() >= deadline or answer.get("is_idle"):
            why = f": {answer['error']}" if answer.get("error") else f"; to see why: oncekeeper why {self.id}"
            raise ResultTimeout(f"run {self.id} is still {state}{why}")
        return _NO_RESULT

    @overload
    def value(self, name: str) -> Any: ...
    @overload
    def value(self, name: str, kind: type[T]) -> T | None: ...
    def value(self, name: str, kind: Any = Any) -> Any:
        """Returns what the run has last published under this name; None if it has not yet."""
        try:
            values = self._request("GET", "values")["values"]
        except UnknownTask:
            self._task.status()  # raises for a run that nobody has submitted
            return None
        return converter(kind)(values[name]) if name in values else None

    @overload
    async def value_async(self, name: str) -> Any: ...
    @overload
    async def value_async(self, name: str, kind: type[T]) -> T | None: ...
    async def value_async(self, name: str, kind: Any = Any) -> Any:
        return await in_thread(lambda: self.value(name, kind))

    @overload
    def stream(self, *, after: str = "", notices: bool = False) -> Iterator[StreamItem[Any]]: ...
    @overload
    def stream(
        self, kind: type[T], *, after: str = "", notices: Literal[False] = False
    ) -> Iterator[StreamItem[T]]: ...
    @overload
    def stream(self, kind: type[T], *, after: str = "", notices: bool) -> Iterator[StreamItem[T | None]]: ...
    def stream(self, kind: Any = Any, *, after: str = "", notices: bool = False) -> Iterator[StreamItem[Any]]:
        """Yields each item that the run and its steps emit, once and in order, from the first or behind the cursor
        ``after``. It waits for more until the run has ended or failed. If a step's last items may be missing, it
        logs a warning. With ``notices=True`` it yields a notice instead, which has ``is_cut`` and no value. See
        docs/reference/workflows.md."""
        convert = converter(kind)
        answer = {"next": after, "is_over": False}
        while not (answer["is_over"] or answer.get("is_idle")):
            answer = self._patiently("stream", math.inf, after=str(answer["next"]))
            yield from self._items_in(answer, convert, notices)

    @overload
    def stream_async(self, *, after: str = "", notices: bool = False) -> AsyncIterator[StreamItem[Any]]: ...
    @overload
    def stream_async(
        self, kind: type[T], *, after: str = "", notices: Literal[False] = False
    ) -> AsyncIterator[StreamItem[T]]: ...
    @overload
    def stream_async(
        self, kind: type[T], *, after: str = "", notices: bool
    ) -> AsyncIterator[StreamItem[T | None]]: ...
    async def stream_async(
        self, kind: Any = Any, *, after: str = "", notices: bool = False
    ) -> AsyncIterator[StreamItem[Any]]:
        convert = converter(kind)
        pauses = _Pauses(self._messages.app.client)
        while True:
            answer, has_waited = await self._next_items(after, pauses.may_wait)
            for item in self._items_in(answer, convert, notices):
                yield item
            if answer["is_over"] or answer.get("is_idle"):
                return
            after = answer["next"]
            if not has_waited:
                await pauses.sleep(has_news=bool(answer["items"]))

    def _items_in(
        self, answer: dict[str, Any], convert: Callable[[Any], Any], notices: bool
    ) -> Iterator[StreamItem[Any]]:
        for each in answer["items"]:
            is_cut = each.get("is_cut", False)
            if is_cut and not notices:  # this reader expects a value in each item
                logging.getLogger("oncekeeper").warning(
                    "run %s: its stream may lack the last items of step %s", self.id, each["step"]
                )
                continue
            item: StreamItem[Any] = StreamItem(each["cursor"], None if is_cut else convert(each["value"]))
            item.step = each.get("step", "")
            item.is_first = each.get("is_first", False)
            item.is_cut = is_cut
            yield item

    async def _next_items(self, after: str, may_wait: bool) -> tuple[dict[str, Any], bool]:
        """Lets a node wait for items if a thread is free for that. Returns the answer, and whether it has."""
        if not may_wait and _free_followers.acquire(blocking=False):
            try:
                ask = partial(self._request, "GET", "stream", wait_ms=_FOLLOW_MS, after=after)
                return await _followers.call(ask), True
            except UnknownTask, ClusterUnreachable:
                pass  # the patient question below knows what these mean
            finally:
                _free_followers.release()
        return await in_thread(partial(self._patiently, "stream", math.inf, may_wait, after=after)), False

    def info(self) -> dict[str, Any]:
        """Returns what ``oncekeeper workflow show --json`` prints: its state, what it waits for, and its
        timeline."""
        return self._request("GET", "")

    # --- changes ------------------------------------------------------------------------------------------------

    def cancel(self, *, force: bool = False) -> RunState:
        """Cancels the run, its steps that have not started, and its children. Raises Refused if it is too late.

        The function gets RunCancelled, and then the run undoes its steps. This call does not wait for that, so
        the state that it returns is usually still "running". To wait, call ``result()``, which raises RunCancelled.
        A running attempt is never interrupted, but it is the last. ``force``: the run ends at once, and a
        dead letter names what is not undone."""
        state: RunState = self._request("POST", "cancel", force=force)["state"]
        return state

    async def cancel_async(self, *, force: bool = False) -> RunState:
        return await in_thread(lambda: self.cancel(force=force))

    def retry(self, *, result: object = _NO_RESULT, step: str | None = None) -> RunState:
        """Lets a failed run go on from its failed step, or a stopped one try its function again. Returns its state.

        ``result``: that of the step for whose lost result the run has stopped. If an undo has failed, any result
        says that a person has done its work. ``step``: the id of that step's or undo's task, as in
        ``info()["result_for"]``. It is needed for an undo, and for a result that an undo takes."""
        body: dict[str, object] = {} if step is None else {"step": step}
        if result is not _NO_RESULT:
            body["result"] = msgspec.Raw(text_of(result, "result"))
        answer = self._request("POST", "retry", **body)
        for note in answer.get("notes", ()):
            logging.getLogger("oncekeeper").warning("run %s: %s", self.id, note)
        state: RunState = answer["state"]
        return state

    async def retry_async(self, *, result: object = _NO_RESULT, step: str | None = None) -> RunState:
        return await in_thread(lambda: self.retry(result=result, step=step))

    def __eq__(self, other: object) -> bool:
        return isinstance(other, WorkflowRun) and other.id == self.id

    def __hash__(self) -> int:
        return hash(self.id)

    def __repr__(self) -> str:
        return f"<WorkflowRun {self.id}>"


class _Pauses:
    """A coroutine asks again and again, because a long request would hold one of our few threads. The
    cluster in memory runs only while a request waits."""

    def __init__(self, client: Client) -> None:
        self.may_wait = client._runs_while_asked
        self._pause_s = _PAUSE_S / 10

    async def sleep(self, has_news: bool = False) -> None:
        self._pause_s = _PAUSE_S / 10 if has_news else min(self._pause_s * 1.5, _PAUSE_S * 5)
        await asyncio.sleep(self._pause_s)


def _deadline(timeout: Duration | None) -> float:
    return math.inf if (seconds := seconds_of(timeout)) is None else time.monotonic() + seconds
