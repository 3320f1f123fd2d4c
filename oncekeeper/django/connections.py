"""Closes Django's connections around each task, as Django does around each request."""

from __future__ import annotations

from collections.abc import Generator

from asgiref.sync import SyncToAsync
from django.db import close_old_connections, connections, reset_queries

from oncekeeper.app import App
from oncekeeper.context import CurrentTask
from oncekeeper.django.in_tests import calling_on_commit, sparing_the_test, with_connections_of_test
from oncekeeper.django.isolation import is_testing


def look_after_connections(app: App) -> None:
    running_async = 0  # only the event loop changes it

    @app.middleware
    def django_connections(task: CurrentTask) -> Generator[None]:
        nonlocal running_async
        handler = app.handlers[task.handler]
        if is_testing():
            with sparing_the_test(), with_connections_of_test() if handler.is_async else calling_on_commit():
                yield
        elif handler.is_async:
            # All async tasks of a process share the thread of sync_to_async, and its connections. Another task may
            # be reading from a cursor there, so only the first and the last task close a connection that works.
            in_that_thread = SyncToAsync.single_thread_executor.submit
            in_that_thread(_close_broken if running_async else _close_old)
            in_that_thread(_check_at_next_use)
            running_async += 1
            try:
                yield
            finally:
                running_async -= 1
                in_that_thread(_close_broken if running_async else _close_old)
        else:
            _close_old()
            _check_at_next_use()
            try:
                yield
            finally:
                # A process for "cpu" or ``isolate`` never ends for being idle, so it keeps no connection.
                (_close_old if handler.kind == "io" else _close_all)()

    app.worker_start(_close_all)  # what the import has opened
    app.thread_stop(_close_all)
    app.worker_stop(_close_all)


def _close_old() -> None:
    reset_queries()
    close_old_connections()


def _check_at_next_use() -> None:
    """As CONN_HEALTH_CHECKS does. After a restart of the database, a connection that was kept fails once. A visitor
    can load the page again, but a task would be a dead letter."""
    for each in connections.all(initialized_only=True):
        each.health_check_enabled = True
        each.health_check_done = False


def _close_broken() -> None:
    for each in connections.all(initialized_only=True):
        if each.connection is not None and each.errors_occurred and not each.is_usable():
            each.close()


def _close_all() -> None:
    if not is_testing():
        connections.close_all()
