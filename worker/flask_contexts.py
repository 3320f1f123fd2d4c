"""Gives each task and check an application context of Flask, which shares nothing with those of other tasks."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from functools import partial
from typing import Any

from msgspec.structs import replace

from oncekeeper.context import TEARDOWN, CurrentTask
from oncekeeper.errors import Interruption
from oncekeeper.raised.late_errors import doubt_after_return
from oncekeeper.worker.handlers import Calls

_log = logging.getLogger("oncekeeper.worker")
_errors: ContextVar[list[BaseException] | None] = ContextVar("oncekeeper_teardown_errors", default=None)
"""What the teardown of a task's context has raised so far. None: no such teardown is running."""


def with_own_app_context(calls: Calls) -> Calls:
    """If an application context of Flask is pushed now, returns calls that give each task and check a new one.

    Flask's extensions keep their state for each context: for example, Flask-SQLAlchemy keeps ``db.session`` there.
    With one context for all, tasks would commit and roll back each other's rows."""
    if (new_context := _app_contexts()) is None:
        return calls

    def run(task: CurrentTask, arguments: Any) -> Any:
        with new_context(task):
            return calls.run(task, arguments)

    async def run_async(task: CurrentTask, arguments: Any) -> Any:
        with new_context(task):
            return await calls.run(task, arguments)

    check = in_own_app_context(calls.check)
    return replace(calls, run=run_async if calls.info.is_async else run, check=check)


def in_own_app_context(call: Callable[..., Any]) -> Callable[..., Any]:
    """Does ``with_own_app_context`` for one function."""
    if (new_context := _app_contexts()) is None:
        return call

    def wrapped(*args: Any, **kwargs: Any) -> Any:
        with new_context(None):
            return call(*args, **kwargs)

    return wrapped


def _app_contexts() -> Callable[[CurrentTask | None], _AppContext] | None:
    flask = sys.modules.get("flask")
    if flask is None or not flask.has_app_context():
        return None
    app = flask.current_app._get_current_object()
    values = dict(vars(flask.g._get_current_object()))
    app.teardown_appcontext_funcs[:] = [
        each if isinstance(each, _Teardown) else _Teardown(app.ensure_sync(each))
        for each in app.teardown_appcontext_funcs
    ]
    return partial(_AppContext, app, values)


class _AppContext:
    """A new application context of Flask, whose ``g`` begins with these values. ``task``: the task whose handler
    runs in it, if any."""

    def __init__(self, app: Any, values: dict[str, Any], task: CurrentTask | None) -> None:
        self._app = app
        self._task = task
        self._has_ended = False
        self._context = app.app_context()
        vars(self._context.g).update(values)

    def __enter__(self) -> None:
        self._context.push()
        # Flask-SQLAlchemy finds a session by the id() of the context, and Python gives a new object the id of one
        # that is gone. A session is left there if a teardown was interrupted, or if it was opened after that.
        session = getattr(self._app.extensions.get("sqlalchemy"), "session", None)
        if (registry := getattr(session, "registry", None)) is not None:
            registry.clear()
        if self._task is not None:
            self._task.__dict__[TEARDOWN] = partial(self._end_after_return, self._task)

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if self._task is not None:
            self._task.__dict__.pop(TEARDOWN, None)
        if not self._has_ended:
            self._end(error)

    def _end_after_return(self, task: CurrentTask) -> None:
        """Raises InDoubt if the teardown may have failed to commit a strict handler's writes."""
        for error in self._end(None):
            if task.strict and (doubt := doubt_after_return(task, error, "Flask's teardown")) is not None:
                raise doubt

    def _end(self, error: BaseException | None) -> list[BaseException]:
        """Returns the errors of the teardown, which are logged."""
        self._has_ended = True
        errors: list[BaseException] = []
        token = _errors.set(errors)
        try:
            with _collecting(errors):
                self._context.pop(error)
        finally:
            _errors.reset(token)
        return errors


class _Teardown:
    """A function of ``teardown_appcontext`` whose error at the end of a task is not raised. Flask would leave out
    the other functions, among them the one that rolls back the task's session and returns its connection."""

    def __init__(self, function: Callable[[BaseException | None], object]) -> None:
        self._function = function

    def __call__(self, error: BaseException | None) -> None:
        with nullcontext() if (errors := _errors.get()) is None else _collecting(errors):
            self._function(error)


@contextmanager
def _collecting(errors: list[BaseException]) -> Iterator[None]:
    try:
        yield
    except Interruption, KeyboardInterrupt:
        raise
    except BaseException as error:  # noqa: BLE001 - as a failure, it would repeat a task that has taken effect
        errors.append(error)
        _log.exception("the teardown of Flask's application context failed after the task had ended")
