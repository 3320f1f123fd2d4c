"""The bootsteps that connect Celery's worker to a cluster."""

from __future__ import annotations

import atexit
import logging
import sys
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from celery import bootsteps
from celery.utils.imports import symbol_by_name

from oncekeeper import OncekeeperError
from oncekeeper.celery import settings
from oncekeeper.celery.clients import SCHEME
from oncekeeper.celery.first_use import connect
from oncekeeper.celery.runner import replacing
from oncekeeper.celery.values import value_options
from oncekeeper.worker.celery.delivery import delivered
from oncekeeper.worker.celery.feed import TaskFeed
from oncekeeper.worker.celery.queue_changes import guard_add_consumer

CAPACITY_S = 1.0

_log = logging.getLogger("oncekeeper.celery")


class LeaseStep(bootsteps.StartStopStep):
    """A step of the worker. It starts before the pool forks, and stops after the pool."""

    feed: TaskFeed | None = None

    def include(self, worker: Any) -> bool:
        if is_ours := _is_ours(worker.app):
            worker.steps.insert(0, self)  # a step can only name those that come before it
        return is_ours

    def start(self, worker: Any) -> None:
        try:
            for warning in settings.check_worker(worker.app):
                _log.warning("%s", warning)
            connect(worker.app.conf.broker_write_url, is_worker=True).close()
            feed = self.feed = TaskFeed(worker)
            atexit.register(feed.stop)  # Celery stops no step if a later one fails to start
            feed.start()
        except OncekeeperError as error:
            _log.critical("this worker cannot start: %s", error)
            self.stop(worker)
            sys.exit(1)
        consumer = worker.consumer
        consumer.update_strategies = partial(_update_strategies, feed, consumer, consumer.update_strategies)
        consumer.bucket_for_task = partial(_bucket_for_task, consumer.bucket_for_task)
        consumer.reset_rate_limits()
        guard_add_consumer()

    def stop(self, worker: Any) -> None:
        if self.feed is not None:
            atexit.unregister(self.feed.stop)
            self.feed.stop()

    terminate = stop


class FeedStep(bootsteps.StartStopStep):
    """A step of the consumer. It gives the worker's feed to each new connection."""

    requires = ("celery.worker.consumer.connection:Connection",)
    _timer: Any = None

    def include_if(self, consumer: Any) -> bool:
        return _is_ours(consumer.app)

    def start(self, consumer: Any) -> None:
        feed = consumer.controller.blueprint[LeaseStep.name].feed
        feed.attach(consumer.connection.transport)
        self._timer = consumer.timer.call_repeatedly(CAPACITY_S, feed.tell_capacity)
        if consumer.hub is not None:
            consumer.hub.add_reader(feed.fileno(), feed.deliver)

    def stop(self, consumer: Any) -> None:
        if self._timer is not None:
            self._timer.cancel()

    shutdown = stop


def _is_ours(app: Any) -> bool:
    return str(app.conf.broker_read_url).startswith(SCHEME)


def _update_strategies(feed: TaskFeed, consumer: Any, update: Callable[[], None]) -> None:
    feed.declare_anew()
    with ExitStack() as undo:
        for task in consumer.app.tasks.values():
            undo.enter_context(replacing(task, "Request", delivered(symbol_by_name(task.Request))))
        update()
    if not consumer.pool.uses_semaphore:  # forked processes build their own tracers
        for runner in feed.declared.runners.values():
            runner.prepare()


def _bucket_for_task(bucket_for_task: Callable[[Any], Any], task: Any) -> Any:
    """With ``per``, the cluster keeps the task's ``rate_limit`` for each value."""
    return None if "per" in value_options(task).options else bucket_for_task(task)
