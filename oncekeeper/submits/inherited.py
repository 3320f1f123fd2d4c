"""Passes the running task, an open ``together`` block and open transactions on to threads and to pools of threads.

Python gives a new thread an empty context. So ``current_task()`` would have no answer there, and what the thread
submits would belong to nothing.

- A thread inherits from the code that starts it. The thread may outlive that code and work for other callers, so
  the inherited values count only while that code runs.
- A call in a pool inherits from the code that hands it over, no matter who has made the pool.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial, wraps
from typing import Any

from oncekeeper.context import CurrentTask, Phase, attempt_of, enter, leave, running_task, starter
from oncekeeper.errors import InvalidHandler
from oncekeeper.host import fork_safety

_THREAD_POOL_METHODS = (
    "apply_async",
    "map",
    "map_async",
    "starmap",
    "starmap_async",
    "imap",
    "imap_unordered",
)
_variables: list[ContextVar[Any]] = []


def variable[T](name: str, default: T) -> ContextVar[T]:
    """Returns a context variable that threads and calls in pools inherit."""
    made = ContextVar(name, default=default)
    _variables.append(made)
    return made


started_thread: ContextVar[threading.Thread | None] = variable("oncekeeper_started_thread", None)
"""The thread that a handler or a block has started. Set in that thread, and in all threads that it starts."""

pool_call: ContextVar[PoolCall | None] = ContextVar("oncekeeper_pool_call", default=None)
"""None outside of a pool, and in a call that is part of no task and no block."""
open_block: ContextVar[Any] = variable("oncekeeper_together", None)
"""The ``Together`` that was entered last in this context. It may have ended since."""
workflow: ContextVar[Any] = variable("oncekeeper_workflow", None)
"""In the function of a workflow: its FunctionCall (oncekeeper/runs/function_call.py). Threads inherit it, so that a
task which they call is refused, instead of being run again at each replay."""
in_plain_call: ContextVar[bool] = variable("oncekeeper_plain_call", False)
"""True while a task runs as a plain function."""


def refuse_in_workflow(what: str) -> None:
    if workflow.get() is not None:
        raise InvalidHandler(
            f"a workflow must not {what}, because each replay would do it again: do that in a step"
        )


class PoolCall:
    """A call that was handed to a pool. It is certainly a part of ``task`` and ``block``, which were running then.
    So what it submits after they have raised is dropped, too."""

    __slots__ = ("block", "task")

    def __init__(self, task: CurrentTask | None) -> None:
        outer = pool_call.get()
        block = open_block.get()
        is_part = started_thread.get() is None
        self.task: CurrentTask | None = None if outer is None else outer.task
        self.block: Any = None if outer is None else outer.block
        if is_part and task is not None and attempt_of(task).phase is Phase.RUNNING:
            self.task = task
        if block is not None and block.is_open and started_thread.get() is block.thread:
            self.block = block


def pass_on() -> None:
    """Patches the classes of threads and pools permanently. Other libraries, such as Sentry, may patch them later,
    so we cannot undo it. Call it again if ``multiprocessing.pool`` may have been imported meanwhile."""
    with fork_safety.none_meanwhile():
        from concurrent.futures import Future, ThreadPoolExecutor  # not at the top: few programs need it

        _change(threading.Thread, "start", _start)
        _change(ThreadPoolExecutor, "submit", _hand_over)
        _change(Future, "add_done_callback", _hand_over)
        if (pool := getattr(sys.modules.get("multiprocessing.pool"), "ThreadPool", None)) is not None:
            for name in _THREAD_POOL_METHODS:
                _change(pool, name, _hand_over)


_changed: set[tuple[type, str]] = set()


def _change(kind: type, name: str, instead: Callable[..., Any]) -> None:
    if (kind, name) in _changed:
        return
    method = getattr(kind, name)

    @wraps(method)
    def changed(self: object, /, *args: Any, **kwargs: Any) -> Any:
        return instead(method, self, *args, **kwargs)

    setattr(kind, name, changed)
    _changed.add((kind, name))


def _start(start: Callable[[threading.Thread], None], thread: threading.Thread) -> None:
    task = running_task()
    block = open_block.get()
    if task is not None and attempt_of(task).phase is Phase.ENDED:
        task = None
    if task is not None and not thread.name.startswith(
        "oncekeeper-"
    ):  # ours do nothing of the handler's work
        attempt_of(task).only_thread = 0
    has_owner = task is not None or (block is not None and block.is_open) or workflow.get() is not None
    if has_owner and not _in_pool.get():
        values = {each: each.get() for each in _variables} | {started_thread: started_thread.get() or thread}
        # Set on the object, because subclasses have a method ``run`` of their own.
        thread.run = partial(_run, task, values, thread.run)  # type: ignore[method-assign]
    start(thread)


def _run(
    task: CurrentTask | None, values: dict[ContextVar[Any], Any], run: Callable[[], None], *_: object
) -> None:
    """Ignores further arguments: Sentry also replaces each thread's ``run``, and passes the thread to the old
    one."""
    starter.set(task)
    for each, value in values.items():
        each.set(value)
    try:
        run()
    finally:
        # Otherwise the thread and its method would refer to each other, and stay until the garbage collector runs.
        vars(threading.current_thread()).pop("run", None)


_in_pool = ContextVar("oncekeeper_in_pool", default=False)
"""True while a pool takes a call. Threads that it starts then inherit nothing: they serve all users of the pool."""


def _hand_over(method: Callable[..., Any], pool: object, /, *args: Any, **kwargs: Any) -> Any:
    """Calls a method of a pool whose first argument is a function."""
    if (task := running_task()) is not None:
        attempt_of(task).only_thread = 0
    values = {each: each.get() for each in _variables}
    # A ThreadPool starts its threads when it is made. If a handler has made it, they must forget that handler.
    has_nothing = task is None and all(each in (None, (), False) for each in values.values())
    if has_nothing and method.__name__ not in _THREAD_POOL_METHODS:
        return method(pool, *args, **kwargs)
    call = PoolCall(task)
    has_owner = call.task is not None or call.block is not None
    values |= {pool_call: call if has_owner else None, starter: None, _in_pool: False}
    if args:
        args = (partial(_call, task, values, args[0]), *args[1:])
    elif "func" in kwargs:  # as ThreadPool names it
        kwargs["func"] = partial(_call, task, values, kwargs["func"])
    token = _in_pool.set(True)
    try:
        return method(pool, *args, **kwargs)
    finally:
        _in_pool.reset(token)


def _call(
    task: CurrentTask | None,
    values: dict[ContextVar[Any], Any],
    function: Callable[..., Any],
    /,
    *args: Any,
    **kwargs: Any,
) -> Any:
    entered = enter(task)
    tokens = [each.set(value) for each, value in values.items()]
    try:
        return function(*args, **kwargs)
    finally:
        leave(entered)
        for token in tokens:
            token.var.reset(token)
