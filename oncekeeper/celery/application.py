"""Makes the Oncekeeper application that runs the tasks of a Celery application."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from celery import Celery

from oncekeeper import App, ApplicationError, InvalidHandler, current_worker
from oncekeeper.celery import beat, clients, endings, settings
from oncekeeper.celery.doubt import on_doubt_of
from oncekeeper.celery.message import CeleryCall, ttr_of
from oncekeeper.celery.names import APP, application_of, fit
from oncekeeper.celery.priorities import queue_orders_of
from oncekeeper.celery.runner import TaskRunner
from oncekeeper.celery.values import calling, rate_of, value_options
from oncekeeper.celery.worker import CeleryWorker, has_initializers

_CRASHES_MAX = 3
"""How often a task that may run again is tried again after it has crashed its process."""
_IN_PLACE_MIN = 30  # more than most tasks declare, because each call of ``retry`` may raise their limit
_IN_PLACE_MAX = 1000  # the most that a handler may have


def app_of(celery: Celery) -> App:
    """Imports the tasks as Celery's worker does, and declares a handler for each. Raises ApplicationError."""
    celery.set_current()
    celery.set_default()
    celery.loader.init_worker()
    celery.finalize()
    worker = CeleryWorker(celery)
    if current_worker() is not None:
        worker.initialize()  # its receivers may add tasks, and change settings
    url = celery.conf.broker_write_url
    if not isinstance(url, str) or not url.startswith(clients.SCHEME):
        raise ApplicationError(
            f"broker_url must begin with {clients.SCHEME}, or no task would reach the nodes"
        )
    warnings = settings.check(celery)
    app = (
        App(APP, threads=worker.concurrency) if worker.has_threads else App(APP, processes=worker.concurrency)
    )
    app._application = application_of(celery.main)
    clients.served[url] = lambda: app.client
    runners = declare_tasks(app, worker)
    if beat.has_rows(celery):
        from oncekeeper.celery import beat_rows  # not at the top: it needs Django

        beat_rows.BeatRows(celery, app)
    else:
        runners |= (
            _declare(app, worker, TaskRunner(app, worker, entry.task, entry.call), **entry.options)
            for entry in beat.declare(celery, app)
        )
    endings.declare(app, worker, runners)
    app._process_rules = {
        "start_together": has_initializers(),
        "may_grow": True,
        "failing_at_limit": frozenset(
            name for name, runner in runners.items() if getattr(runner.task, "on_doubt", None) is None
        ),
    }

    @app.worker_start
    def start() -> None:
        worker.start(warnings)
        for runner in runners.values():
            runner.prepare()

    app.worker_stop(worker.stop)
    return app


def declare_firings(celery: Celery, app: App) -> None:
    """Lets Celery's own worker send what the schedules of hosted workers have fired, and declares no schedule.
    Otherwise the firings after the last hosted worker would wait for ever."""
    with suppress(
        Exception
    ):  # hosted workers do not start with such an application, so they have fired nothing
        if beat.has_rows(celery):
            from oncekeeper.celery import beat_rows  # not at the top: it needs Django

            beat_rows.BeatRows(celery, app, is_scheduled=False)
        else:
            beat.declare_unscheduled(celery, app)


def declare_tasks(
    app: App, worker: CeleryWorker, runner_class: type[TaskRunner] = TaskRunner
) -> dict[str, TaskRunner]:
    """Declares a handler for each task. Returns their runners, by the handlers' names. Raises ApplicationError."""
    app._queue_orders = queue_orders_of(worker.app)
    runners: dict[str, TaskRunner] = {}
    wrong = []
    for known_as, task in worker.app.tasks.items():  # a task may also be registered under a former name
        try:
            name, runner = _declare(app, worker, runner_class(app, worker, task), name=fit(known_as))
            runners[name] = runner
        except InvalidHandler as error:
            wrong.append(str(error))
    if wrong:
        raise ApplicationError("\n".join(wrong))
    return runners


def _declare(app: App, worker: CeleryWorker, runner: TaskRunner, **others: Any) -> tuple[str, TaskRunner]:
    """``others``: options of the handler that replace the usual ones."""
    task = runner.task
    conf = worker.app.conf

    def handler(args: Any = (), kwargs: Any = None, id: str = "", celery: Any = None) -> Any:
        return runner.run(CeleryCall(args, kwargs or {}, id, celery or {}))

    queue = getattr(task, "queue", None) or conf.task_default_queue
    rate = rate_of(task) if runner.is_hosted else None  # Celery's own worker keeps it
    usual: dict[str, Any] = {
        "name": fit(task.name),
        "queue": fit(getattr(queue, "name", queue)),
        "rate": rate,
    }
    values = value_options(task)
    declared = app.task(
        **(usual | values.options | others),
        kind="io" if worker.has_threads else None,
        isolate=not worker.has_threads,
        ttr=ttr_of(task.time_limit) or "none",
        retries=_retries_of(task) if values.retries_in_place else _CRASHES_MAX,
        retry_delay=0.1,
        give_up_on=BaseException,  # only Celery retries after an error
        on_doubt=on_doubt_of(runner),
        doubt_on=getattr(task, "doubt_on", None),
        absent_after=getattr(task, "absent_after", None),
    )(calling(task, handler))
    runner.declared = declared
    return declared.name, runner


def _retries_of(task: Any) -> int:
    """Returns the handler's ``retries`` for a task that is retried in place. Celery's retries use them up, too, so
    they are more than Celery's own limit."""
    limits = (task.max_retries, getattr(task, "retry_kwargs", {}).get("max_retries") or 0)
    if None in limits:
        return _IN_PLACE_MAX
    return min(max(int(max(limits)) + _CRASHES_MAX, _IN_PLACE_MIN), _IN_PLACE_MAX)
