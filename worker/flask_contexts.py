"""Gives each task and check an application context of Flask, which shares nothing with those of other tasks."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any

from msgspec.structs import replace

from oncekeeper.context import CurrentTask
from oncekeeper.errors import Interruption
from oncekeeper.worker.handlers import Calls

_log = logging.getLogger("oncekeeper.worker")
_is_ending: ContextVar[bool] = ContextVar("oncekeeper_ends_app_context", default=False)


def with_own_app_context(calls: Calls) -> Calls:
    """If an application context of Flask is pushed now, returns calls that give each task and check a new one.

    Flask's extensions keep their state for each context: for example, Flask-SQLAlchemy keeps ``db.session`` there.
    With one context for all, tasks would commit and roll back each other's rows."""
    if (new_context := _app_contexts()) is None:
        return calls

    async def run_async(task: CurrentTask, arguments: Any) -> Any:
        with new_context():
            return await calls.run(task, arguments)

    run = run_async if calls.info.is_async else in_own_app_context(calls.run)
    return replace(calls, run=run, check=in_own_app_context(calls.check))


def in_own_app_context(call: Callable[..., Any]) -> Callable[..., Any]:
    """Does ``with_own_app_context`` for one function."""
    if (new_context := _app_contexts()) is None:
        return call

    def wrapped(*args: Any, **kwargs: Any) -> Any:
        with new_context():
            return call(*args, **kwargs)

    return wrapped


def _app_contexts() -> Callable[[], _AppContext] | None:
    flask = sys.modules.get("flask")
    if flask is None or not flask.has_app_context():
        return None
    app = flask.current_app._get_current_object()
    values = dict(vars(flask.g._get_current_object()))
    app.teardown_appcontext_funcs[:] = [
        each if isinstance(each, _Teardown) else _Teardown(app.ensure_sync(each))
        for each in app.teardown_appcontext_funcs
    ]
    return lambda: _AppContext(app, values)


class _AppContext:
    """A new application context of Flask, whose ``g`` begins with these values."""

    def __init__(self, app: Any, values: dict[str, Any]) -> None:
        self._app = app
        self._context = app.app_context()
        vars(self._context.g).update(values)

    def __enter__(self) -> None:
        self._context.push()
        # Flask-SQLAlchemy finds a session by the id() of the context, and Python gives a new object the id of one
        # that is gone. A session is left there if a teardown was interrupted, or if it was opened after that.
        session = getattr(self._app.extensions.get("sqlalchemy"), "session", None)
        if (registry := getattr(session, "registry", None)) is not None:
            registry.clear()

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        token = _is_ending.set(True)
        try:
            with _logging_errors():
                self._context.pop(error)
        finally:
            _is_ending.reset(token)


class _Teardown:
    """A function of ``teardown_appcontext`` whose error at the end of a task is only logged. Flask would leave out
    the other functions, among them the one that rolls back the task's session and returns its connection."""

    def __init__(self, function: Callable[[BaseException | None], object]) -> None:
        self._function = function

    def __call__(self, error: BaseException | None) -> None:
        with _logging_errors() if _is_ending.get() else nullcontext():
            self._function(error)


@contextmanager
def _logging_errors() -> Iterator[None]:
    try:
        yield
    except (Interruption, KeyboardInterrupt):
        raise
    except BaseException:  # noqa: BLE001 - if this error counted, a task that has taken effect would run again
        _log.exception("the teardown of Flask's application context failed after the task had ended")
