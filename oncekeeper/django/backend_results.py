"""Makes Django's TaskResult of what the outbox or the cluster knows of a task."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import fields
from datetime import datetime
from typing import Any

from django.conf import settings
from django.utils import timezone

from oncekeeper.django.backend_api import base
from oncekeeper.django.backend_keys import as_declared
from oncekeeper.errors import InvalidTask, ResultLost, TaskCancelled, TaskFailed
from oncekeeper.handle import Handle
from oncekeeper.task_info import TaskInfo

_STATUS = {
    "running": "RUNNING",
    "suspect": "RUNNING",  # it may have taken effect, so it has neither failed nor succeeded yet
    "executed": "SUCCESSFUL",
    "dead": "FAILED",
    "cancelled": "FAILED",
}
_HISTORY_PAUSES_S = (0.02, 0.05, 0.1, 0.3)


class OncekeeperResult(base.TaskResult):  # type: ignore[name-defined]
    __slots__ = ()

    @property
    def return_value(self) -> Any:
        """Also raises ResultLost, if the task took effect and no node has what it returned."""
        if isinstance(value := super().return_value, ResultLost):
            raise value
        return value


def update(frozen: Any, **values: object) -> None:
    """Changes a TaskResult or a Task, as Django's own backends do."""
    for name, value in values.items():
        object.__setattr__(frozen, name, value)


def as_enqueued(task: Any, backend: str, queue: str, priority: int, due: datetime | None) -> Any:
    """Returns the Task with the options of one call. ``using`` would validate them again, and refuse a task whose
    queue has left the settings meanwhile."""
    copy = object.__new__(type(task))
    update(copy, **{each.name: getattr(task, each.name) for each in fields(task)})
    update(copy, backend=backend, queue_name=queue, priority=priority, run_after=local_time(due))
    return copy


def local_time(moment: datetime | None) -> datetime | None:
    """Returns the time without a zone if the project uses none."""
    if moment is None or settings.USE_TZ:
        return moment
    naive: datetime = timezone.make_naive(moment, timezone.get_default_timezone())
    return naive


def new_result(task: Any, result_id: str, arguments: Mapping[str, Any]) -> Any:
    """Returns the result of a task that has not started. ``arguments``: the handler's, as far as they are known."""
    enqueued_at = arguments.get("enqueued_at")
    args, kwargs = as_declared(task, arguments.get("args", []), arguments.get("kwargs", {}))
    return OncekeeperResult(
        task=task,
        id=result_id,
        status=base.TaskResultStatus.READY,
        enqueued_at=local_time(datetime.fromisoformat(enqueued_at)) if enqueued_at else None,
        started_at=None,
        finished_at=None,
        last_attempted_at=None,
        args=args,
        kwargs=kwargs,
        backend=task.backend,
        errors=[],
        worker_ids=[],
    )


def refuse(result: Any, reason: str) -> None:
    """Marks a task as failed whose row the nodes have refused."""
    update(result, status=base.TaskResultStatus.FAILED, errors=[_error(InvalidTask, reason)])


def whole_info(handle: Handle[Any]) -> TaskInfo:
    """A task may have ended a moment before its node has recorded the attempt. Then this waits for the record."""
    info = handle.info()
    for pause_s in _HISTORY_PAUSES_S:
        has_end = bool(info.attempts) and info.attempts[-1].ending not in ("retry", "released")
        if has_end or info.unreachable or info.state not in ("executed", "dead"):
            break
        time.sleep(pause_s)
        info = handle.info()
    return info


def fill(result: Any, info: TaskInfo, handle: Handle[Any]) -> None:
    """Adds the state and the attempts to a new result."""
    attempts = [each for each in info.attempts if each.ending != "released"]
    starts = [each.started for each in attempts] + [info.started] * (info.node is not None)
    errors = [
        base.TaskError(exception_class_path=each.error_class, traceback=each.traceback or "")
        for each in attempts
        if each.error_class
    ]
    last = attempts[-1] if attempts else None
    if info.state == "cancelled" and not info.closed:
        errors.append(_error(TaskCancelled, "The task was cancelled."))
    elif (info.state == "dead" or info.closed) and not (last and last.error_class):
        errors.append(_error(TaskFailed, (last and last.error) or f"See `oncekeeper why {info.id}`."))
    update(
        result,
        status=base.TaskResultStatus(_STATUS.get(info.state, "READY")),
        enqueued_at=result.enqueued_at or local_time(info.submitted),
        started_at=local_time(starts[0]) if starts else None,
        last_attempted_at=local_time(starts[-1]) if starts else None,
        errors=errors,
        worker_ids=[each.node for each in attempts] + [info.node] * (info.node is not None),
    )
    if result.is_finished and last is not None:
        update(result, finished_at=local_time(last.ended))
    if info.state == "executed":
        is_known = last is not None and last.ending == "done" and last.result is not None
        update(result, _return_value=last.result if last and is_known else _value_of(handle))


def _value_of(handle: Handle[Any]) -> Any:
    try:
        return handle.result(0)
    except ResultLost as lost:
        return lost


def _error(kind: type[Exception], text: str) -> Any:
    return base.TaskError(exception_class_path=f"{kind.__module__}.{kind.__qualname__}", traceback=text)
