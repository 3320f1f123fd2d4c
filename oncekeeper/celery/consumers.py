"""Finds out who runs the application's tasks now."""

from __future__ import annotations

import time
from contextlib import suppress
from datetime import datetime
from typing import Any, NamedTuple

from oncekeeper import Client, Refused, UnknownTask
from oncekeeper.celery.names import OWN_WORKER

ANY_NODE = "oncekeeper"


class Consumer(NamedTuple):
    queues: frozenset[str] = frozenset()  # empty: all
    started_s: float | None = None
    pid: int | None = None

    def serves(self, queue: str) -> bool:
        return not self.queues or queue in self.queues


class Consumers(NamedTuple):
    hosted: dict[str, Consumer]
    """The nodes that run tasks, and the hosts of `oncekeeper worker`. The workers of one host count as one."""
    own: list[Consumer]
    """Celery's own workers."""
    releases: set[str]
    """Of the hosted ones."""

    def count_of(self, queue: str) -> int:
        return sum(each.serves(queue) for each in (*self.hosted.values(), *self.own))


def consumers_of(client: Client) -> Consumers:
    """Raises ClusterUnreachable."""
    try:
        answer = client.request("GET", "/v1/broker/consumers")
    except UnknownTask:
        answer = _of_earlier_release(client)
    found = Consumers({}, [], set())
    for row in answer["workers"]:
        if row["state"] == "out of reach":
            continue
        worker = Consumer(frozenset(row["queues"]), time.time() - row["since_ms_ago"] / 1000)
        if row["code"].startswith(OWN_WORKER):
            found.own.append(worker)
        else:
            found.releases.add(row["release"])
            others = found.hosted.get(row["host"], worker).queues
            found.hosted[row["host"]] = worker._replace(
                queues=others and worker.queues and others | worker.queues
            )
    for row in answer["nodes"]:
        found.releases.add(row["version"])
        queues = frozenset(row.get("queues") or ())
        found.hosted[row["node"]] = Consumer(queues, seconds_of(row.get("started")), row.get("pid"))
    return found


def _of_earlier_release(client: Client) -> dict[str, Any]:
    try:
        nodes = client.request("GET", "/v1/nodes")["nodes"]
    except Refused as error:
        if error.status != 403:
            raise
        # Such nodes tell a submitter only that they live.
        return {"nodes": [{"node": ANY_NODE, "version": "0.2.0"}], "workers": []}
    workers = []
    with suppress(UnknownTask):  # a release without remote workers
        workers = client.request("GET", "/v1/workers")["workers"]
    return {
        "nodes": [row for row in nodes if row["up"] and not row.get("coordinate_only")],
        "workers": workers,
    }


def seconds_of(text: str | None) -> float | None:
    return datetime.fromisoformat(text).timestamp() if text else None
