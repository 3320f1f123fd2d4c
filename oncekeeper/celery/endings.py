"""Tells Celery of the ends that no worker has seen, so that ``AsyncResult`` stays true and no canvas waits for
ever.

a doubt is resolved as executed      SUCCESS, and its canvas goes on
a person cancels a task              REVOKED
the cluster gives a task up          FAILURE, and its errbacks run
a task is revoked                    REVOKED at once, also if it is due much later
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import lru_cache

import msgspec
from celery import states
from celery.exceptions import NotRegistered, TimeLimitExceeded, WorkerLostError

from oncekeeper import App, ClusterUnreachable, Letter, Retry, Task, current_task
from oncekeeper.celery import revokes
from oncekeeper.celery.backends import closing_databases
from oncekeeper.celery.errors import LateCommitFailed
from oncekeeper.celery.message import CeleryCall
from oncekeeper.celery.names import APP, OWN, OWN_QUEUE
from oncekeeper.celery.runner import TaskRunner, mark_failed, sending
from oncekeeper.celery.sends import RETRIED
from oncekeeper.celery.worker import CeleryWorker

_NOT_STARTED = (states.PENDING, states.RECEIVED, states.RETRY, states.REJECTED)
_RETRIES = 20
_OTHER_WORKER_S = 0.5
_AT_LIMIT = "killed at its time limit"
_LATE_COMMIT = f"{LateCommitFailed.__name__}: "
_RAISED = re.compile(
    rf"(?!InDoubt|InvalidHandler|LateCommitFailed|MemoryError|TimeIsUp|Retry: {RETRIED})\w+(: |$)"
    r"|.*the error was lost with (the node$|its worker: )"
)
"""Matches the reasons of dead letters that the task has raised. All others are the cluster's own."""


def declare(app: App, worker: CeleryWorker, runners: Mapping[str, TaskRunner]) -> None:
    """``runners``: by the names of their handlers."""

    def own(name: str) -> Callable[[Callable[..., None]], Task[..., None]]:
        declare = app.task(
            name=name, queue=OWN_QUEUE, on_doubt="rerun", retries=_RETRIES, ttr="10m", kind="io"
        )
        return lambda function: declare(closing_databases()(function))

    def arguments_of(letter: Letter) -> CeleryCall:
        return msgspec.convert(letter.arguments or app.handle(letter.id).info().arguments, CeleryCall)

    def is_known_here(letter: Letter, tries: int) -> bool:
        """Workers may have imported different tasks, and each gets these letters. So others get a try first."""
        if (
            letter.handler not in app.handlers
            and letter.handler.startswith(f"{APP}.")
            and current_task().attempt <= tries
        ):
            raise Retry(f"this worker does not know {letter.handler}", after=_OTHER_WORKER_S)
        return letter.handler in runners

    @lru_cache(maxsize=4096)
    def celery_id_of(task_id: str) -> object:
        return (app.handle(task_id).info().arguments or {}).get("id")

    def is_running(celery_id: str) -> bool:
        if app.client.cluster.own is not None:  # a remote worker may not list tasks
            asked = {"call": "running", "celery_id": celery_id}
            return bool(app.client.request("POST", "/v1/log", json=asked).get("is_running"))
        running = (row["id"] for row in app.client.tasks("running") if row["queue"] != OWN_QUEUE)
        with suppress(ClusterUnreachable):  # a node is down, so nothing runs there
            return celery_id in map(celery_id_of, running)
        return False

    @own(revokes.HANDLER)
    def revoke(id: str, kind: str) -> None:
        if kind != revokes.REVOKE or not worker.has_results:
            return
        if is_running(id):
            return  # its own worker records how it ends
        if worker.app.backend.get_state(id) in _NOT_STARTED:
            worker.app.backend.mark_as_revoked(id, "revoked")

    @own(f"{OWN}on_ruled")
    def on_ruled(letter: Letter) -> None:
        if not is_known_here(letter, _RETRIES + 1):  # or its canvas would stop unseen
            return
        if _was_ruled_executed(app, letter.id) and not app.client.has_returned(letter.id):
            runners[letter.handler].finish(arguments_of(letter), letter.id)

    @own(f"{OWN}on_cancelled")
    def on_cancelled(letter: Letter) -> None:
        if not is_known_here(letter, _RETRIES // 4):
            return
        if app.handle(letter.id)._was_cancelled():  # a closed dead letter stays a FAILURE
            runners[letter.handler].cancel(arguments_of(letter), letter.id)

    @own("on_dead")
    def on_dead(letter: Letter) -> None:
        if not letter.handler.startswith(f"{APP}.") or _RAISED.match(letter.reason):
            return  # the worker that saw the failure has told Celery
        arguments = arguments_of(letter)
        if (runner := runners.get(letter.handler)) is not None:
            name = runner.task.name
            error = WorkerLostError(letter.reason)
            if letter.reason.startswith(_AT_LIMIT):
                of_call = arguments.celery.get("headers", {}).get("timelimit") or [None]
                error = TimeLimitExceeded(of_call[0] or runner.task.time_limit)
            elif letter.reason.startswith(_LATE_COMMIT):
                error = LateCommitFailed(letter.reason.removeprefix(_LATE_COMMIT))
        else:
            name = arguments.celery.get("headers", {}).get("task") or letter.handler.removeprefix(f"{APP}.")
            error = NotRegistered(name)
        with (
            sending(app, worker.app.backend, arguments, current_task().id_text, True) as sends,
            sends.holding(),
        ):
            mark_failed(worker, name, arguments, letter.id, error)


def _was_ruled_executed(app: App, task_id: str) -> bool:
    task = app.handle(task_id)._ending()
    if task["state"] != "executed" or any(each["ending"] == "done" for each in task["attempts"]):
        return False
    if not any(each["kind"] == "resolved" and each["what"] == "executed" for each in task["events"]):
        raise Retry("no node has recorded yet how the task ended")
    return True
