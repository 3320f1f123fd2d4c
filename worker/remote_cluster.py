"""Prepares a process of a remote worker, so that its clients reach the task log through the nodes."""

from __future__ import annotations

import os
import time
from collections.abc import Callable

from oncekeeper.connection.api_client import ApiClient
from oncekeeper.connection.discovery import (
    OwnCluster,
    find_cluster,
    opened,
    own_clusters,
    tls_context,
    variables_for_workers,
)
from oncekeeper.errors import LogUnusable, Refused
from oncekeeper.storing.remote_log import WorkersLog

REACH_S = 60.0
AGAIN_S = 0.2


def learn_cluster(name: str | None = None) -> None:
    """Asks a node for the cluster's id, and for the kind of its log. Raises NoCluster, or LogUnusable if no node
    tells within REACH_S.

    Call it before the application is imported, which may make a client. No handler may run without the id: the
    marks of ``checks.sql`` have it, so a check elsewhere would not find them.
    """
    cluster = find_cluster(name)
    if cluster.database:
        cluster_id = cluster.cluster_id or _patiently(lambda: opened(cluster)).cluster_id
        os.environ.update(variables_for_workers(cluster.database, cluster_id))
        return
    tls = tls_context(cluster.ca) if any(url.startswith("https") for url in cluster.urls) else None
    nodes = ApiClient(cluster.addresses, cluster.token, tls, str(cluster))
    try:
        told = _patiently(WorkersLog(lambda: nodes).describe)
    finally:
        nodes.close()
    own_clusters[cluster.token] = OwnCluster(told.cluster_id, told.has_marks)


def _patiently[T](ask: Callable[[], T]) -> T:
    until = time.monotonic() + REACH_S
    while True:
        try:
            return ask()
        except LogUnusable as error:
            is_wrong_token = isinstance(error.__cause__, Refused) and error.__cause__.status in (401, 403)
            if is_wrong_token or time.monotonic() > until:
                raise
        time.sleep(AGAIN_S)
