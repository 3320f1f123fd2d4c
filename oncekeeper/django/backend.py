"""A backend for Django's tasks framework (docs/start/django-tasks.md).

``enqueue`` is a submit of the project's App, so it goes through the outbox. A result's id is the task's id. Its key
says that nobody can guess it, so a submitter's token may read the task's arguments and tracebacks.
"""

from __future__ import annotations

import json
import re
import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Unpack

from django.apps import apps
from django.core import checks

from oncekeeper.check_strategy import Answer
from oncekeeper.databases import arguments_text, id_of_key
from oncekeeper.declarations.task_options import TaskOptions
from oncekeeper.django.backend_api import BaseTaskBackend, base, exceptions, normalize_json, signals
from oncekeeper.django.backend_handlers import OPTIONS, check_known_to_workers, declare, declare_all, declared
from oncekeeper.django.backend_keys import as_sent
from oncekeeper.django.backend_results import as_enqueued, fill, new_result, refuse, whole_info
from oncekeeper.django.isolation import is_for_this_test, is_testing
from oncekeeper.django.project import app
from oncekeeper.errors import InvalidHandler, NoCluster, UnknownTask
from oncekeeper.task_info import UNGUESSABLE

__all__ = ["OncekeeperBackend", "task_options"]


_ID = re.compile(r"k[0-9a-f]{32}")  # not numbers: a visitor of the site could guess them
_NOT_OURS = ("name", "queue", "priority", "schedule", "tz", "catch_up", "overlap")


def task_options[F: Callable[..., Any]](
    *, check: Callable[..., Answer] | None = None, **options: Unpack[TaskOptions]
) -> Callable[[F], F]:
    """Decorator, below Django's ``@task``: gives the task options of ``App.task``, such as ``on_doubt``,
    ``retries`` or ``time_limit``. ``check``: a function with the task's arguments, as for ``Task.check``."""
    if refused := [name for name in _NOT_OURS if name in options]:
        raise InvalidHandler(
            f"task_options takes no {refused[0]}: @task has queue_name and priority, and for the rest use "
            "oncekeeper.django.task"
        )
    if check is not None and options.get("on_doubt", "check") != "check":
        raise InvalidHandler("task_options takes check or on_doubt, not both")

    def decorate(function: F) -> F:
        if isinstance(function, base.Task):
            raise InvalidHandler(f"{function.module_path}: @task_options must stand below @task")
        setattr(function, OPTIONS, {**options, "check": check})
        return function

    return decorate


class OncekeeperBackend(BaseTaskBackend):
    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    @classmethod
    def declare_tasks(cls) -> None:
        """Finds all tasks of the project. Workers call it when they start."""
        declare_all(cls)

    def validate_task(self, task: Any) -> None:
        """Django calls it whenever it makes a Task, so this is where the task gets its handler."""
        super().validate_task(task)
        declare(task, type(self))

    def enqueue(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        super().validate_task(task)
        known = declare(task, type(self))
        check_known_to_workers(known)
        now = datetime.now(UTC)
        due = task.run_after and task.run_after.astimezone(UTC)
        args, kwargs = as_sent(task, normalize_json(args), normalize_json(kwargs))
        arguments = {
            "args": args,
            "kwargs": kwargs,
            "priority": int(task.priority),
            "enqueued_at": now.isoformat(),
            "backend": self.alias,
        }
        handle = known.submitter.options(
            key=UNGUESSABLE + secrets.token_hex(16),
            queue=task.queue_name,
            priority=int(task.priority) or None,
            due=due if due and due > now else None,
        ).submit(**arguments)
        result = new_result(task, handle.id, arguments)
        signals.task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> Any:
        if not isinstance(result_id, str) or not _ID.fullmatch(result_id):
            raise exceptions.TaskResultDoesNotExist(result_id)
        # The outbox first: a row is deleted only after the cluster has its task.
        for row in _rows(result_id):
            arguments = json.loads(arguments_text(row.app, row.body))
            due = datetime.fromtimestamp(row.due_ms / 1000, UTC) if row.due_ms else None
            task = self._task(result_id, row.handler, row.queue, arguments["priority"], due)
            result = new_result(task, result_id, arguments)
            if row.refused is not None:
                refuse(result, row.refused)
            return result
        try:
            info = whole_info(handle := app.client.handle(result_id))
        except (UnknownTask, NoCluster) as error:
            if isinstance(error, NoCluster) and not is_testing():
                raise
            raise exceptions.TaskResultDoesNotExist(result_id) from error
        task = self._task(result_id, info.handler, info.queue, info.priority, info.due)
        result = new_result(task, result_id, info.arguments or {})
        fill(result, info, handle)
        return result

    def _task(
        self,
        result_id: str,
        handler: str | None,
        queue: str | None,
        priority: int | None,
        due: datetime | None,
    ) -> Any:
        if handler not in declared:
            self.declare_tasks()  # this process may not have imported its module yet
        if handler is None or handler not in declared:
            raise exceptions.TaskResultDoesNotExist(result_id)
        task = declared[handler].task
        return as_enqueued(task, self.alias, queue or task.queue_name, priority or 0, due)

    def check(self, **kwargs: Any) -> Iterator[Any]:
        if not apps.is_installed("oncekeeper.django"):
            text = f'TASKS["{self.alias}"] needs "oncekeeper.django" in INSTALLED_APPS.'
            yield checks.Error(text, id="oncekeeper.E101")
        if self.options:
            text = f'TASKS["{self.alias}"] takes no OPTIONS.'
            yield checks.Error(text, hint='Use ONCEKEEPER["TASK_DEFAULTS"].', id="oncekeeper.E102")


def _rows(result_id: str) -> Iterator[Any]:
    """Yields the task's row, if it is in an outbox. The table has keys and no ids, but it is usually empty."""
    from oncekeeper.django.models import OutboxTask  # not at the top: Django may still be starting

    for alias in app.outbox.aliases():
        if not is_testing() or is_for_this_test(alias):
            ours = OutboxTask.objects.using(alias).filter(task_key__startswith=UNGUESSABLE)
            for queue, key in ours.values_list("queue", "task_key"):
                if id_of_key(queue, key) == result_id:
                    yield from ours.filter(task_key=key)
