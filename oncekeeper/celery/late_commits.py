"""Notices that one of Celery's hooks has failed to commit what a task has written.

Applications may leave a task's commit to ``on_success`` or ``after_return``, or to a receiver of ``task_success``
or ``task_postrun``. Celery calls these after it has stored the result, and only logs their errors. So we listen to
these errors, and judge them like those of middleware (oncekeeper/raised/late_errors.py).

Hooks also write rows of their own, such as an audit trail, and their failure says nothing about the task. So an
error of Django or of SQLAlchemy's ORM does not count if neither had an open transaction when the task's code ended.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from contextvars import ContextVar
from functools import wraps
from typing import Any

from celery.app import trace

from oncekeeper import InDoubt, Task, current_task
from oncekeeper.celery.errors import LateCommitFailed

HOOKS = ("on_success", "after_return")
"""The methods of a task that the tracer calls after its code has returned."""
_SIGNALS = {"send_success": "task_success", "send_postrun": "task_postrun"}
"""The signals that it sends then, by the functions of ``celery.app.trace`` that send them."""
_ORMS = ("django.db.", "sqlalchemy.orm.")
"""The packages whose transactions ``_has_open_transaction`` sees."""
_WATCHED = "_oncekeeper_watched"  # an attribute of the functions that ``watch_signals`` has put in place

_log = logging.getLogger("oncekeeper.celery")
_watch: ContextVar[CommitWatch | None] = ContextVar("oncekeeper_celery_commit_watch", default=None)


class CommitWatch:
    """A context manager around the tracer, for one attempt of the handler ``declared``."""

    def __init__(self, declared: Task[..., Any]) -> None:
        self.has_open_transaction = False
        """Whether an ORM may have had an open transaction when the task's code ended."""
        self._handler = declared.handler
        self._has_begun = False
        self._doubt: InDoubt | None = None  # for the first error that may have stopped the task's commit

    def __enter__(self) -> CommitWatch:
        self._token = _watch.set(self)
        return self

    def __exit__(self, *_: object) -> None:
        _watch.reset(self._token)

    def begin(self) -> None:
        """Call it when the task's own code has ended without a failure. Errors before that do not count."""
        self._has_begun = True
        self.has_open_transaction = _has_open_transaction()

    def note(self, error: Exception, where: str) -> None:
        """``where`` names the hook that has raised ``error``."""
        if self._has_begun and self._doubt is None:
            idle = () if self.has_open_transaction else _ORMS
            self._doubt = self._handler.errors.doubt_after_return(current_task(), error, where, idle)

    def raise_if_failed(self, backend: Any, celery_id: str, deduplicates: bool) -> None:
        """Raises InDoubt if the task's commit may have failed. A doubt would run a task with ``acks_late`` again
        and again, although it has returned. So that gets LateCommitFailed, and is a dead letter.

        ``deduplicates``: a stored success would stand in for the task's code in its next attempt."""
        if self._doubt is None:
            return
        reruns = self._handler.on_doubt == "rerun"
        if reruns or deduplicates:
            try:
                backend.forget(celery_id)  # many backends let no failure replace a success
            except Exception as error:  # noqa: BLE001 - the task must wait for a person all the same
                _log.warning("the result backend still has its success: %r", error)
        if reruns:
            raise LateCommitFailed(str(self._doubt)) from self._doubt.__cause__
        raise self._doubt


def may_commit_later() -> bool:
    """Whether the code of the task that runs here has ended, and may have left a transaction of an ORM open."""
    return (watch := _watch.get()) is not None and watch.has_open_transaction


def watched(hook: Callable[..., Any], name: str) -> Callable[..., Any]:
    """Wraps one of a task's HOOKS, so that the attempt's CommitWatch hears of its error."""

    @wraps(hook)
    def call(*args: Any, **kwargs: Any) -> Any:
        try:
            return hook(*args, **kwargs)
        except Exception as error:
            _note(error, name)
            raise

    return call


def watch_signals() -> None:
    """Lets each CommitWatch of this process hear of the errors of receivers, unless that has been done."""
    for function, signal in _SIGNALS.items():
        if not hasattr(send := getattr(trace, function), _WATCHED):
            setattr(trace, function, _watched_send(send, f"a receiver of {signal}"))


def _watched_send(send: Callable[..., Any], where: str) -> Callable[..., Any]:
    def call(*args: Any, **kwargs: Any) -> Any:
        responses = send(*args, **kwargs)
        for _, response in responses:
            if isinstance(response, Exception):  # Celery gives a receiver's error as its response
                _note(response, where)
        return responses

    setattr(call, _WATCHED, True)
    return call


def _note(error: Exception, where: str) -> None:
    if (watch := _watch.get()) is not None:
        watch.note(error, where)


def _has_open_transaction() -> bool:
    """Looks at Django's connections of this thread, and at all sessions of SQLAlchemy in this process, because a
    session does not know its thread. True if it cannot tell."""
    django = sys.modules.get("django.db")
    orm = sys.modules.get("sqlalchemy.orm.session")
    try:
        if django is not None and sys.modules["django.conf"].settings.configured:
            for each in django.connections.all(initialized_only=True):
                if each.connection is not None and (each.in_atomic_block or not each.autocommit):
                    return True
        # ``valuerefs`` makes a copy, so other threads may open sessions meanwhile.
        sessions = () if orm is None else (each() for each in orm._sessions.valuerefs())
        return any(each is not None and each.in_transaction() for each in sessions)
    except Exception:  # noqa: BLE001 - another version of the library; then all errors of its commits count
        return True
