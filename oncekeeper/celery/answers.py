"""Answers remote control from what the cluster knows: for hosted workers, which do not listen, and about tasks with
an ETA, which no worker has."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final

from celery import current_app
from kombu import Queue

from oncekeeper import Client, ClusterUnreachable, UnknownTask
from oncekeeper.celery.consumers import Consumer, seconds_of
from oncekeeper.celery.errors import NotSupported
from oncekeeper.celery.names import APP, OWN_QUEUE, fit, hostname_of

_log = logging.getLogger("oncekeeper.celery")

SCHEDULED_MAX: Final = 10_000
_TIMER_PRIORITY: Final = 6  # Celery's worker reports this for every task with an ETA


def of_hosted(
    client: Client, hosted: Mapping[str, Consumer], command: str, arguments: Mapping[str, Any]
) -> dict[str, Any]:
    """Returns the reply of each. Raises NotSupported."""
    match command:
        case "ping":
            return {name: {"ok": "pong"} for name in hosted}
        case "active":
            return _active(client, hosted, bool(arguments.get("safe")))
        case "active_queues":
            return {name: _queues(each) for name, each in hosted.items()}
        case "stats":  # programs mostly ask to learn whether a worker is up
            return {
                name: {"pid": each.pid, "uptime": each.started_s and round(time.time() - each.started_s)}
                for name, each in hosted.items()
            }
        case "registered":
            return dict.fromkeys(hosted, _registered(client))
        case "reserved" | "scheduled":  # a claimed task counts as active, and ScheduledTasks has the others
            return {name: [] for name in hosted}
    raise NotSupported(
        f"the remote control command {command!r} on nodes and `oncekeeper worker`",
        "use `celery worker`, or else the command `oncekeeper` or its console",
    )


class ScheduledTasks:
    """The tasks that wait for their ETA. Each is reported by the first worker that replies and serves its queue."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._left: list[dict[str, Any]] = []
        after: str | None = ""
        while after is not None and len(self._left) < SCHEDULED_MAX:
            page = client.request("GET", "/v1/broker/delayed", params={"after": after})
            self._left += filter(_is_celerys, page["tasks"])
            after = page["next"]
        if after is not None:
            _log.warning(
                "only the next %d scheduled tasks are listed; for all: oncekeeper task list --state delayed",
                len(self._left),
            )

    def take(self, hostname: str, serves: Callable[[str], bool], is_safe: bool) -> list[dict[str, Any]]:
        taken = [row for row in self._left if serves(row["queue"])]
        self._left = [row for row in self._left if not serves(row["queue"])]
        found = []
        for row in taken:
            body = row["body"] or self._client.handle(row["id"]).info().arguments or {}
            eta = body.get("celery", {}).get("headers", {}).get("eta") or row["due"]
            found.append(
                {"eta": eta, "priority": _TIMER_PRIORITY, "request": _request(row, body, hostname, is_safe)}
            )
        return found


def _is_celerys(row: Mapping[str, Any]) -> bool:
    return (row["handler"] or "").startswith(f"{APP}.") and row["queue"] != OWN_QUEUE


def _queues(consumer: Consumer) -> list[dict[str, Any]]:
    known = {fit(name): queue for name, queue in current_app.amqp.queues.items()}
    queues = (
        known.get(name) or Queue(name) for name in sorted(consumer.queues) or known if name != OWN_QUEUE
    )
    return [queue.as_dict(recurse=True) for queue in queues]


def _registered(client: Client) -> list[str]:
    known = {fit(name): name for name in current_app.tasks}
    rows = client.request("GET", "/v1/handlers")["handlers"]
    names = (
        row["name"].removeprefix(f"{APP}.")
        for row in rows
        if row["queue"] != OWN_QUEUE and not row["schedule"]
    )
    return sorted(known.get(name, name) for name in names if not name.startswith("celery."))


def _active(client: Client, hosted: Mapping[str, Consumer], is_safe: bool) -> dict[str, list[dict[str, Any]]]:
    found: dict[str, list[dict[str, Any]]] = {name: [] for name in hosted}
    # As in Celery, a node that does not answer is missing from the replies.
    with suppress(ClusterUnreachable):
        for row in filter(_is_celerys, client.tasks("running")):
            with suppress(UnknownTask):
                task = client.handle(row["id"]).info()
                name = (task.node or "").partition("/")[0]  # a remote worker's name begins with its host
                if task.state == "running" and name in found:
                    request = _request(row, task.arguments or {}, hostname_of(name), is_safe)
                    found[name].append(
                        request | {"time_start": seconds_of(row.get("started")), "acknowledged": True}
                    )
    return found


def _request(row: Mapping[str, Any], body: Mapping[str, Any], hostname: str, is_safe: bool) -> dict[str, Any]:
    """Returns what Celery's ``Request.info`` says of a task that has not started."""
    rest = body.get("celery", {})
    headers = rest.get("headers", {})
    name = headers.get("task") or row["handler"].removeprefix(f"{APP}.")
    priority = rest.get("properties", {}).get("priority")
    return {
        "id": body.get("id") or row["id"],
        "name": headers.get("shadow") or name,
        "type": name,
        "args": headers.get("argsrepr") if is_safe else body.get("args", []),
        "kwargs": headers.get("kwargsrepr") if is_safe else body.get("kwargs", {}),
        "hostname": hostname,
        "time_start": None,
        "acknowledged": False,
        "delivery_info": {**rest.get("delivery", {}), "priority": priority, "redelivered": False},
        "worker_pid": None,
    }
