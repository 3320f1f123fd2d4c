"""Makes a handler of each of Django's tasks, and sends Django's signals when it runs.

The handler's arguments are ``args``, ``kwargs``, and what a TaskResult needs besides. An async task runs on a
thread and an event loop of its own, as with Django's backends. So it has its own database connection, too.
"""

from __future__ import annotations

import inspect
import os
import socket
import sys
import traceback
from annotationlib import Format
from collections.abc import Callable, Generator, Mapping
from contextlib import AbstractContextManager
from contextvars import ContextVar
from datetime import UTC, datetime
from functools import partial
from importlib import import_module
from typing import Any, NamedTuple

from django.apps import apps
from django.utils import timezone

from oncekeeper.app import Task
from oncekeeper.check_strategy import Answer, CheckStrategy
from oncekeeper.context import CurrentTask
from oncekeeper.django.backend_api import InvalidTask, base, signals
from oncekeeper.django.backend_calls import call
from oncekeeper.django.backend_keys import as_declared
from oncekeeper.django.backend_modules import is_for_tests, is_imported_by_workers, project_modules
from oncekeeper.django.backend_results import as_enqueued, new_result, update
from oncekeeper.django.discovery import import_tasks
from oncekeeper.django.isolation import is_testing
from oncekeeper.django.project import app
from oncekeeper.errors import AlreadyExecuted

OPTIONS = "oncekeeper_options"
"""The attribute of a function that has what ``task_options`` was given."""


class Declared(NamedTuple):
    task: Any
    """Django's Task."""
    submitter: Task[..., Any]
    sender: type


declared: dict[str, Declared] = {}  # by the handler's name
_known_to_workers: set[str] = set()
_running: ContextVar[Any] = ContextVar("oncekeeper_task_result")


def declare(task: Any, sender: type) -> Declared:
    """Makes the task's handler, unless it exists. ``sender``: the backend's class, for signals."""
    name = f"{app.name}.{task.module_path}"
    if (known := declared.get(name)) is not None:
        if known.task.func is not task.func:  # its module was loaded again
            known = declared[name] = known._replace(task=task)
        return known

    def run(
        args: list[Any], kwargs: dict[str, Any], priority: int = 0, enqueued_at: str = "", backend: str = ""
    ) -> Any:
        result = _running.get()
        context = (base.TaskContext(task_result=result),) if result.task.takes_context else ()
        value = call(result.task, (*context, *result.args), result.kwargs)
        update(result, _return_value=value)
        return value

    # ``per`` then names the parameters of the task's function, and ``unique`` does not compare ``enqueued_at``.
    run.oncekeeper_calls = partial(task.func, None) if task.takes_context else task.func  # type: ignore[attr-defined]
    options = dict(getattr(task.func, OPTIONS, {}))
    if (check := options.pop("check", None)) is not None:
        options["on_doubt"] = "check"
    submitter = app.task(name=task.module_path, queue=task.queue_name, **options)(run)
    handler = submitter.handler
    if handler.strategy is not None:
        handler.strategy = _WithOwnArguments(handler.strategy, task)
    if check is not None:
        submitter.check(_as_check(check, task))
    if not apps.ready:
        _known_to_workers.add(name)  # they start Django, too
    declared[name] = Declared(task, submitter, sender)
    return declared[name]


def declare_all(sender: type) -> None:
    """Imports the modules with tasks, and declares also the tasks of other backends: ``using`` may send them
    here."""
    import_tasks()
    for name in project_modules():
        import_module(name)
    for name in list(sys.modules):
        if is_imported_by_workers(name):
            for task in _tasks_in(name):
                declare(task, sender)


def _tasks_in(module: str) -> list[Any]:
    values = list(getattr(sys.modules.get(module), "__dict__", {}).values())
    # Not isinstance, which would evaluate Django's lazy objects.
    return [each for each in values if issubclass(type(each), base.Task)]


def check_known_to_workers(known: Declared) -> None:
    """Raises Django's InvalidTask if no worker would have the task's handler."""
    function = known.task.func
    module = function.__module__
    if known.submitter.name in _known_to_workers or (is_testing() and is_for_tests(module)):
        return
    if not is_imported_by_workers(module):
        raise InvalidTask(
            f"Workers do not import {module}, so they would not know the task {known.task.name}. Move it into "
            f'the tasks.py of an installed application, or add "{module}" to ONCEKEEPER["INCLUDE"].'
        )
    if "." not in function.__qualname__ and not any(each.func is function for each in _tasks_in(module)):
        raise InvalidTask(
            f"Workers would not know {known.task.module_path} as a task: decorate it with @task in {module}."
        )
    _known_to_workers.add(known.submitter.name)


@app.middleware
def django_tasks(running: CurrentTask) -> Generator[None]:
    """Sends the signals. That is not done in the handler, because ``checks.django`` would roll back what the
    receivers of a failure write, and would commit only after they were told of the success."""
    if (known := declared.get(running.handler)) is None:
        yield
        return
    result = _started(known.task, running)
    _running.set(result)
    signals.task_started.send(known.sender, task_result=result)
    try:
        yield
    except AlreadyExecuted:
        raise  # an earlier attempt took effect, and this one has not called the task
    except BaseException as error:
        path = f"{type(error).__module__}.{type(error).__qualname__}"
        text = "".join(traceback.format_exception(error))
        result.errors.append(base.TaskError(exception_class_path=path, traceback=text))
        _finished(known, result, base.TaskResultStatus.FAILED)
        raise
    _finished(known, result, base.TaskResultStatus.SUCCESSFUL)


def _started(task: Any, running: CurrentTask) -> Any:
    due = datetime.fromtimestamp(running.due_ms / 1000, UTC) if running.due_ms else None
    now = timezone.now()
    given = running.arguments
    task = as_enqueued(task, given["backend"] or task.backend, running.queue, given["priority"], due)
    result = new_result(task, running.id_text, given)
    # This process knows only its own attempt, but Django counts the attempts by this list.
    workers = [""] * (running.attempt - 1) + [f"{socket.gethostname()}:{os.getpid()}"]
    status = base.TaskResultStatus.RUNNING
    update(result, status=status, started_at=now, last_attempted_at=now, worker_ids=workers)
    return result


def _finished(known: Declared, result: Any, status: object) -> None:
    update(result, status=status, finished_at=timezone.now())
    signals.task_finished.send_robust(known.sender, task_result=result)


def _as_check(check: Callable[..., Answer], task: Any) -> Callable[..., Answer]:
    def ask(
        args: list[Any], kwargs: dict[str, Any], priority: int = 0, enqueued_at: str = "", backend: str = ""
    ) -> Answer:
        args, kwargs = as_declared(task, args, kwargs)
        return check(*args, **kwargs)

    return ask


class _WithOwnArguments:
    """Gives a check strategy the arguments of the task's function by name, in place of the handler's."""

    def __init__(self, strategy: CheckStrategy, task: Any) -> None:
        self._strategy = strategy
        self._task = task
        declared = inspect.signature(task.func, annotation_format=Format.FORWARDREF)
        parameters = list(declared.parameters.values())
        self._signature = inspect.Signature(parameters[task.takes_context :])
        self.judges_errors = getattr(strategy, "judges_errors", False)
        self.absent_after = getattr(strategy, "absent_after", None)
        self.stops_repeats = getattr(strategy, "stops_repeats", False)
        self._checks_by_id = getattr(strategy, "_checks_by_id", False)
        self.with_marks = getattr(strategy, "with_marks", None)
        self.verify = getattr(strategy, "verify", None)
        self.prepare_marks = getattr(strategy, "prepare_marks", None)

    def recording(self, task: CurrentTask) -> AbstractContextManager[object]:
        return self._strategy.recording(task)

    def took_effect(self, task: CurrentTask, arguments: Mapping[str, Any]) -> Answer:
        args, kwargs = as_declared(self._task, arguments["args"], arguments["kwargs"])
        bound = self._signature.bind(*args, **kwargs)
        bound.apply_defaults()
        return self._strategy.took_effect(task, bound.arguments)
