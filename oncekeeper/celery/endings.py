"""Tells Celery of the ends that no worker has seen, so that ``AsyncResult`` stays true and no canvas waits for
ever.

a task in doubt is ruled executed    SUCCESS, and its canvas goes on
a person cancels a task              REVOKED
the cluster gives a task up          FAILURE, and its errbacks run
a task is revoked                    REVOKED at once, also if it is due much later
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

import msgspec
from celery import states
from celery.exceptions import NotRegistered, WorkerLostError

from oncekeeper import App, Letter, Retry, current_task
from oncekeeper.celery import revokes
from oncekeeper.celery.message import CeleryCall
from oncekeeper.celery.names import APP, OWN, OWN_QUEUE
from oncekeeper.celery.runner import TaskRunner, mark_failed, sending
from oncekeeper.celery.worker import CeleryWorker

_NOT_STARTED = (states.PENDING, states.RECEIVED, states.RETRY, states.REJECTED)
_GIVEN_UP = re.compile(
    r"^(?P<unknown>handler=\S+ is not registered)|^attempt \d+: its worker or node was lost"
)
"""The reasons of dead letters that no handler has raised."""


def declare(app: App, worker: CeleryWorker, runners: Mapping[str, TaskRunner]) -> None:
    """``runners``: by the names of their handlers."""
    own: Any = {"queue": OWN_QUEUE, "on_doubt": "rerun", "retries": 20, "ttr": "10m", "kind": "io"}

    def arguments_of(letter: Letter) -> CeleryCall:
        return msgspec.convert(letter.arguments or app.handle(letter.id).info().arguments, CeleryCall)

    @app.task(name=revokes.HANDLER, **own)
    def revoke(id: str, kind: str) -> None:
        backend = worker.app.backend
        if worker.has_results and kind == revokes.REVOKE and backend.get_state(id) in _NOT_STARTED:
            backend.mark_as_revoked(id, "revoked")

    @app.task(name="on_held", **own)
    def on_held(letter: Letter) -> None:
        if letter.handler in runners:
            after_doubt.options(after=app.handle(letter.id), if_fails="run").submit(letter)

    @app.task(name=f"{OWN}after_doubt", **own)
    def after_doubt(letter: Letter) -> None:
        if _was_ruled_executed(app, letter.id) and not app.client.has_returned(letter.id):
            runners[letter.handler].finish(arguments_of(letter), letter.id)

    @app.task(name="on_cancelled", **own)
    def on_cancelled(letter: Letter) -> None:
        if letter.handler in runners and app.handle(letter.id).status() == "cancelled":
            runners[letter.handler].cancel(arguments_of(letter), letter.id)

    @app.task(name="on_dead", **own)
    def on_dead(letter: Letter) -> None:
        if not letter.handler.startswith(f"{APP}.") or not (found := _GIVEN_UP.search(letter.reason)):
            return  # the worker that saw the failure has told Celery
        arguments = arguments_of(letter)
        name = arguments.celery.get("headers", {}).get("task") or letter.handler.removeprefix(f"{APP}.")
        error = NotRegistered(name) if found["unknown"] else WorkerLostError(letter.reason)
        with (
            sending(app, worker.app.backend, arguments, current_task().id_text, True) as sends,
            sends.holding(),
        ):
            mark_failed(worker, name, arguments, letter.id, error)


def _was_ruled_executed(app: App, task_id: str) -> bool:
    task = app.client.task(app.handle(task_id).task_id)
    if task["state"] != "executed" or any(each["ending"] == "done" for each in task["attempts"]):
        return False
    if not any(each["kind"] == "resolved" and each["what"] == "executed" for each in task["events"]):
        raise Retry("no node has recorded yet how the task ended")
    return True
