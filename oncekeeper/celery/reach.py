"""Lets a program test its broker, as health checks and start scripts do with ``ensure_connection``."""

from __future__ import annotations

import traceback
from datetime import UTC, datetime

from celery.loaders.base import BaseLoader

from oncekeeper import ClusterUnreachable, OncekeeperError
from oncekeeper.celery.clients import client_of
from oncekeeper.celery.consumers import consumers_of
from oncekeeper.celery.first_use import connect

_ON_THE_WAY = ("oncekeeper.celery.", "kombu.connection", "kombu.utils.")


def is_asked_by_program() -> bool:
    """Whether the program itself opens the connection, and not Celery on its way to send or consume.

    Those need no test, and must not have one: what follows a task is held back, and must not fail while the
    cluster is away. Nor may a worker's event loop wait for a node."""
    modules = (str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_stack(None))
    caller = next((each for each in modules if not each.startswith(_ON_THE_WAY)), "")
    return caller.partition(".")[0] not in ("celery", "kombu")


def _is_starting_worker() -> bool:
    """Whether `celery worker` is importing the tasks, or running Django's system checks."""
    return any(frame.f_code is BaseLoader.init_worker.__code__ for frame, _ in traceback.walk_stack(None))


def check_reach(url: str) -> None:
    """Raises ClusterUnreachable unless the place answers to which ``delay`` would send: the log, or a node."""
    try:
        if _is_starting_worker():
            connect(url, is_worker=True).close()  # it makes the cluster, as the worker would in a moment
        client = client_of(url)
        if client._has_index:
            client.has_key("reach", since=datetime.now(UTC))
        elif client.cluster.directory is not None:
            client.with_log(lambda _: None)
        else:
            consumers_of(client)  # unlike a node's health, it needs a valid token
    except ClusterUnreachable:
        raise
    except OncekeeperError as error:
        raise ClusterUnreachable(str(error).removeprefix("nothing was stored: ")) from error
