"""Decides what happens with a Celery task whose worker died: the option ``on_doubt`` of ``@app.task``.

Celery keeps options that it does not know as attributes of the task. So the option needs no import, and does no
harm on Celery's own worker.
"""

from __future__ import annotations

import asyncio
import inspect
from annotationlib import Format
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from oncekeeper import CheckStrategy, CurrentTask, Found
from oncekeeper.celery.message import CeleryCall
from oncekeeper.celery.runner import TaskRunner

_WITHOUT_EFFECT = frozenset(
    f"celery.{name}" for name in ("accumulate", "backend_cleanup", "chain", "chord", "chord_unlock", "group")
)
"""Celery's own tasks that may run twice."""


def on_doubt_of(runner: TaskRunner) -> Any:
    """Returns the handler's ``on_doubt``. Oncekeeper refuses what is no policy."""
    task = runner.task
    given = inspect.getattr_static(task, "on_doubt", None)
    given = given.__func__ if isinstance(given, staticmethod) else given
    if given is None:
        may_repeat = (
            task.acks_late or getattr(task, "retry_on_worker_lost", False) or task.name in _WITHOUT_EFFECT
        )
        return "rerun" if may_repeat else "hold"
    if given == "skip":
        return CeleryCheck(runner, lambda *_: True)
    if isinstance(given, CheckStrategy):
        runner.recording = given.recording
        check = CeleryCheck(
            runner, lambda running, args, kwargs: given.took_effect(running, _by_name(task, args, kwargs))
        )
        # Also for checks.sql: Celery's retry is a new task, which the mark does not stop.
        runner.ask = check.ask
        check.absent_after = getattr(given, "absent_after", None)
        check.verify = getattr(given, "verify", None)
        check.with_marks = getattr(given, "with_marks", None)
        check.prepare_marks = getattr(given, "prepare_marks", None)
        return check
    if callable(given):
        check = CeleryCheck(runner, lambda _, args, kwargs: given(*args, **kwargs))
        runner.ask = check.ask
        return check
    return given


class CeleryCheck:
    """Asks the user's check. If the task took effect, stores its result, and goes on with its canvas."""

    judges_errors = True  # the runner asks, before Celery records a failure or a retry

    def __init__(self, runner: TaskRunner, ask: Callable[[CurrentTask, Any, Any], Any]) -> None:
        self._runner = runner
        self._ask = ask
        self.absent_after: float | None = None
        self.verify: Callable[[Any], None] | None = None
        """As in the user's strategy: it refuses a set-up that cannot work, when the application is loaded."""
        self.with_marks: Callable[[Any], None] | None = None
        self.prepare_marks: Callable[[], None] | None = None

    def recording(self, task: CurrentTask) -> AbstractContextManager[object]:
        return nullcontext()  # the runner records only the task's code, and not the result backend's writes

    def ask(self, task: CurrentTask, given: CeleryCall) -> bool | Found | None:
        request = self._runner.request(given, task.id_text)
        answer = self._ask(task, request.args, request.kwargs)
        if inspect.iscoroutine(answer):
            answer = asyncio.run(answer)
        if answer is not None and not isinstance(answer, bool | Found):
            raise TypeError(f"{task.handler}: the check must answer True, False or None, not {answer!r}")
        return answer

    def took_effect(self, task: CurrentTask, arguments: Mapping[str, Any]) -> Any:
        given = CeleryCall(**{name: value for name, value in arguments.items() if value is not None})
        answer = self.ask(task, given)
        if answer is not True and not isinstance(answer, Found):
            return answer
        self._runner.finish(given, task.id_text, answer.result if isinstance(answer, Found) else None)
        return True


def _by_name(task: Any, args: Any, kwargs: Any) -> Mapping[str, Any]:
    function = getattr(task, "_orig_run", task.run)
    bound = inspect.signature(function, annotation_format=Format.FORWARDREF).bind(*args, **kwargs)
    bound.apply_defaults()
    return bound.arguments
