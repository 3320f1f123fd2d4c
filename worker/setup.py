"""The environment in which handlers run. Workers and the cluster in memory (chaos/testing/) both set it up here."""

from __future__ import annotations

import asyncio
import inspect
import logging
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import Context, copy_context
from typing import Any

from msgspec.structs import replace

from oncekeeper.context import CurrentTask, TaskHost
from oncekeeper.declarations.hooks import Hook
from oncekeeper.submits import inherited
from oncekeeper.worker.attempt_runner import hosts
from oncekeeper.worker.handlers import Calls
from oncekeeper.worker.loops import loops_on_demand, run_to_end
from oncekeeper.worker.results import KeptResults

_log = logging.getLogger("oncekeeper.worker")


@contextmanager
def as_a_worker(results: KeptResults) -> Iterator[TaskHost]:
    """Inside of this context, this process can run handlers. Use it in a ``with`` statement, or keep a reference to
    it: Python closes a context manager that nothing refers to."""
    hosts.append(host := TaskHost(results))
    inherited.pass_on()
    try:
        with loops_on_demand():
            yield host
    finally:
        hosts.remove(host)


def call_hook(hook: Hook, loop: asyncio.AbstractEventLoop) -> None:
    """Calls a function that the application has declared for the start or the end of workers. An async one runs on
    ``loop``, so it may open connections for the handlers."""
    returned = hook()
    if inspect.isawaitable(returned):
        run_to_end(loop, returned)


def call_stop_hooks(hooks: Sequence[Hook], loop: asyncio.AbstractEventLoop) -> None:
    for hook in hooks:
        try:
            call_hook(hook, loop)
        except BaseException:  # noqa: BLE001 - the others must still run
            _log.exception("a function declared by worker_stop failed")


def call_thread_stop_hooks(hooks: Sequence[Hook]) -> None:
    for hook in hooks:
        try:
            hook()
        except BaseException:  # noqa: BLE001 - the others must still run
            _log.exception("a function declared by thread_stop failed")


def task_context() -> Context:
    """Returns the context of which each task gets a copy. It has the values that are set now.

    ``decimal`` keeps a mutable object in the context, which all copies would share. So it is left out, and its
    settings become the defaults with which each task makes its own.
    """
    clean = Context()
    decimal = sys.modules.get("decimal")
    for variable, value in copy_context().items():
        if decimal is None or type(value) is not decimal.Context:
            clean.run(variable.set, value)
            continue
        for name in ("prec", "rounding", "Emin", "Emax", "capitals", "clamp", "traps"):
            setattr(decimal.DefaultContext, name, getattr(value, name))
    return clean


def with_own_app_context(calls: Calls) -> Calls:
    """If an application context of Flask is pushed now, returns calls that give each task and check a new one.

    Flask's extensions keep their state for each context: for example, Flask-SQLAlchemy keeps ``db.session`` there.
    With one context for all, tasks would commit and roll back each other's rows."""
    flask = sys.modules.get("flask")
    if flask is None or not flask.has_app_context():
        return calls
    app, values = flask.current_app._get_current_object(), dict(vars(flask.g._get_current_object()))

    def inside(call: Callable[..., Any]) -> Callable[..., Any]:
        def wrapped(*args: Any, **kwargs: Any) -> Any:
            with _AppContext(app, values):
                return call(*args, **kwargs)

        return wrapped

    async def run_async(task: CurrentTask, arguments: Any) -> Any:
        with _AppContext(app, values):
            return await calls.run(task, arguments)

    run = run_async if calls.info.is_async else inside(calls.run)
    return replace(calls, run=run, check=inside(calls.check))


class _AppContext:
    """A new application context of Flask, whose ``g`` begins with these values."""

    def __init__(self, app: Any, values: dict[str, Any]) -> None:
        self._context = app.app_context()
        vars(self._context.g).update(values)

    def __enter__(self) -> None:
        self._context.push()

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        try:
            self._context.pop(error)
        except Exception:  # noqa: BLE001 - if this error counted, a task that has taken effect would run again
            _log.exception("Flask's application context could not be torn down after the task had ended")
