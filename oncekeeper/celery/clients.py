"""Finds the client for a broker URL."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

from oncekeeper import Client, ClusterUnreachable, SubmitFailed, UnknownSubmit, current_task
from oncekeeper.celery.first_use import SCHEME as SCHEME
from oncekeeper.celery.first_use import connect

UNREACHED = (ClusterUnreachable, SubmitFailed, UnknownSubmit)
_AGAIN_S = 0.5
_EXTEND_S = 60

_log = logging.getLogger("oncekeeper.celery")
served: dict[str, Callable[[], Client]] = {}
"""In a worker: returns the client of the application that it runs, by its broker URL. Its tasks always send to the
worker's own cluster, because only there can what they send be stored together with their end."""
_clients: dict[str, Client] = {}


def persistently[T](act: Callable[[], T]) -> T:
    """In a handler: calls ``act`` until the cluster can be reached. To give up would lose a part of a canvas."""
    is_told = False
    while True:
        try:
            return act()
        except UNREACHED as error:
            if not is_told:
                _log.warning("it waits until the cluster can be reached: %s", error)
            is_told = True
        current_task().extend(_EXTEND_S)
        time.sleep(_AGAIN_S)


def client_of(url: str) -> Client:
    """Returns the one client of this process for the URL. Raises NoCluster."""
    if url in served:
        return served[url]()
    return _clients.get(url) or _clients.setdefault(url, connect(url))
