"""Notices that one of Celery's hooks has failed to commit what a task has written.

Applications may leave a task's commit to ``on_success`` or ``after_return``, or to a receiver of ``task_success``
or ``task_postrun``. Celery calls these after it has stored the result, and only logs their errors. So we listen to
these errors, and judge them like those of middleware (oncekeeper/raised/late_errors.py).

Hooks also write rows of their own, such as an audit trail, and their failure says nothing about the task. So an
error counts only if the task's code has left writes that no hook has committed (left_writes.py), or if it is
InDoubt.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from functools import wraps
from typing import Any

from celery.app import trace
from celery.exceptions import Ignore

from oncekeeper import InDoubt, Task, current_task
from oncekeeper.celery.errors import LateCommitFailed
from oncekeeper.celery.left_writes import LeftWrites, watch_sessions

HOOKS = ("on_success", "after_return")
"""The methods of a task that the tracer calls after its code has returned."""
_SIGNALS = {"send_success": "task_success", "send_postrun": "task_postrun"}
"""The signals that it sends then, by the functions of ``celery.app.trace`` that send them."""
_IN_VAIN = (
    "it has left writes to the commit of a hook, but checks.sql had rolled them back, because they would lack the "
    "task's mark: commit them in the task"
)
_WATCHED = "_oncekeeper_watched"  # an attribute of the functions that ``watch_process`` has put in place

_log = logging.getLogger("oncekeeper.celery")
_watch: ContextVar[CommitWatch | None] = ContextVar("oncekeeper_celery_commit_watch", default=None)


class CommitWatch:
    """A context manager around the tracer, for one attempt of the handler ``declared``."""

    def __init__(self, declared: Task[..., Any]) -> None:
        self.writes = LeftWrites()
        self._handler = declared.handler
        self._has_begun = False  # whether the task's code has ended without a failure, so that errors count
        self._suspected: InDoubt | None = None  # for the first error that may have stopped a commit
        self._told: InDoubt | None = None  # for an InDoubt that a hook has raised

    def __enter__(self) -> CommitWatch:
        self._token = _watch.set(self)
        self.writes.__enter__()
        return self

    def __exit__(self, *_: object) -> None:
        self.writes.__exit__()
        _watch.reset(self._token)

    @contextmanager
    def around_code(self, recording: AbstractContextManager[object]) -> Iterator[None]:
        """Runs the task's own code in ``recording``, which is that of its check."""
        try:
            with recording:
                try:
                    yield
                except Ignore:
                    self._end_code()
                    raise
                self._end_code()
        finally:
            self.writes.begin_hooks()

    def _end_code(self) -> None:
        self._has_begun = True
        self.writes.end_code()

    def note(self, error: Exception, where: str) -> None:
        """``where`` names the hook that has raised ``error``."""
        if not self._has_begun:
            return
        judge = self._handler.errors.doubt_after_return
        if isinstance(error, InDoubt):
            self._told = judge(current_task(), error, where)
        elif self._suspected is None and self.writes.are_uncommitted:
            self._suspected = judge(current_task(), error, where)

    def raise_if_failed(self, backend: Any, celery_id: str, deduplicates: bool) -> None:
        """Raises InDoubt if the task's commit may have failed. A doubt would run a task with ``acks_late`` again
        and again, although it has returned. So that gets LateCommitFailed, and is a dead letter. The same holds
        if ``checks.sql`` has rolled back what a hook was to commit.

        ``deduplicates``: a stored success would stand in for the task's code in its next attempt."""
        doubt = self._told or (self._suspected if self.writes.are_uncommitted else None)
        if self.writes.has_committed_in_vain:
            doubt = InDoubt(_IN_VAIN)
        if doubt is None:
            return
        reruns = self._handler.on_doubt == "rerun" or self.writes.has_committed_in_vain
        if reruns or deduplicates:
            try:
                backend.forget(celery_id)  # many backends let no failure replace a success
            except Exception as error:  # noqa: BLE001 - the task must wait for a person all the same
                _log.warning("the result backend still has its success: %r", error)
        if reruns:
            raise LateCommitFailed(str(doubt)) from doubt.__cause__
        raise doubt


def left_writes() -> LeftWrites | None:
    """Returns the writes of the task that runs here, if its code has left some that are not committed."""
    watch = _watch.get()
    return watch.writes if watch is not None and watch.writes.are_uncommitted else None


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


def watch_process() -> None:
    """Lets each CommitWatch of this process hear of sessions and of receivers' errors. It may be repeated."""
    watch_sessions()  # also without hooks: a module that a task imports may still connect a receiver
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
