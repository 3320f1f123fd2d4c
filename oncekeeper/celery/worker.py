"""Prepares a node's worker process for Celery's tasks, and sends the signals of Celery's worker.

Celery imports the application once, and forks. Here each process imports it, so each sends the signals that prepare
a process. Applications also clean up at these signals. So if they have receivers, all processes start before the
first task. Only a node's I/O worker sends ``worker_ready`` and the signals of the shutdown.
"""

from __future__ import annotations

import logging
import os
import weakref
from typing import Any

from celery import Celery, signals
from celery._state import _set_task_join_will_block
from celery.app import trace
from celery.backends.base import DisabledBackend
from celery.concurrency import get_implementation
from kombu.serialization import prepare_accept_content

from oncekeeper import current_worker
from oncekeeper.celery.interrupter import Interrupter
from oncekeeper.celery.names import hostname_of

_CONCURRENCY_MAX = 8


class CeleryWorker:
    """The sender of a worker's signals. It has the attributes that receivers commonly read."""

    def __init__(self, app: Celery, hostname: str = hostname_of("oncekeeper")) -> None:
        self.app = app
        self.controller = self.consumer = self
        self.hostname = hostname
        self.interrupter = Interrupter()
        self._is_first = True
        self._is_initialized = False
        self._read_settings()

    def _read_settings(self) -> None:
        app = self.app
        pool = str(getattr(app.conf.worker_pool, "__module__", app.conf.worker_pool))
        self.has_threads = "thread" in pool
        self.pool_cls = get_implementation("threads" if self.has_threads else "prefork")
        self.concurrency: int | None = 1 if "solo" in pool else _number(app.conf.worker_concurrency)
        if self.concurrency is None:
            # One for each core, as in Celery. But nodes may share a machine, and each task takes a connection to
            # the application's database.
            self.concurrency = min(os.cpu_count() or 1, _CONCURRENCY_MAX)
        self.accept: set[str] | None = prepare_accept_content(app.conf.accept_content)

    @property
    def has_results(self) -> bool:
        return not isinstance(self.app.backend, DisabledBackend)

    def initialize(self) -> None:
        self._is_initialized = True
        app = self.app
        here = current_worker()
        if here is not None:
            self.hostname = hostname_of(here.node)
            self._is_first = here.is_first
        trace.setup_worker_optimizations(app, self.hostname)
        signals.celeryd_init.send(sender=self.hostname, instance=self, conf=app.conf, options={})
        self._read_settings()
        signals.worker_init.send(sender=self)

    def start(self, warnings: list[str]) -> None:
        app = self.app
        if not self._is_initialized:
            self.initialize()
        self._set_up_logging()
        signals.celeryd_after_setup.send(sender=self.hostname, instance=self, conf=app.conf)
        _set_task_join_will_block(True)
        app.loader.init_worker_process()
        signals.worker_process_init.send(sender=self.hostname)
        self.interrupter.start()
        if self._is_first:
            for warning in warnings:
                logging.getLogger("oncekeeper.celery").warning("%s", warning)
            signals.worker_ready.send(sender=self)

    def stop(self) -> None:
        if self._is_first:
            signals.worker_shutting_down.send(sender=self.hostname, sig="SIGTERM", how="Warm", exitcode=0)
        signals.worker_process_shutdown.send(sender=self.hostname, pid=os.getpid(), exitcode=0)
        if self._is_first:
            self.app.loader.shutdown_worker()
            signals.worker_shutdown.send(sender=self)

    def _set_up_logging(self) -> None:
        """Records go to the node's log, unless a receiver of ``setup_logging`` sends them elsewhere."""
        conf = self.app.conf
        told = {"loglevel": logging.INFO, "logfile": None, "colorize": False, "sender": None}
        if not signals.setup_logging.send(format=conf.worker_log_format, **told):
            if trace.logger.level == logging.NOTSET:
                # Celery's default level, too. The node has the history of tasks, and results may be secret.
                trace.logger.setLevel(logging.WARNING)
            signals.after_setup_logger.send(logger=logging.getLogger(), format=conf.worker_log_format, **told)
            logger = logging.getLogger("celery.task")
            signals.after_setup_task_logger.send(logger=logger, format=conf.worker_task_log_format, **told)


def has_initializers() -> bool:
    """Whether the application listens to a signal that Celery sends once, before all tasks."""
    once = (signals.celeryd_init, signals.worker_init, signals.celeryd_after_setup)
    receivers = (
        each() if isinstance(each, weakref.ref) else each for one in once for _, each in one.receivers
    )
    return any(
        not getattr(each, "__module__", "").startswith(("celery.", "oncekeeper."))
        for each in receivers
        if each
    )


def _number(given: Any) -> int | None:
    return int(given) or None if str(given).isdigit() else None
