"""Answers Celery's remote control in the program that asks, in place of the workers."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any

from celery import current_app
from kombu import Queue

from oncekeeper import Client, ClusterUnreachable, Refused, UnknownTask
from oncekeeper.celery import revokes
from oncekeeper.celery.errors import NotSupported
from oncekeeper.celery.names import APP, OWN_QUEUE, fit

_ANY_NODE = "oncekeeper"


def hostname_of(node: str) -> str:
    return f"celery@{node}"


def answer(client: Client, request: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Carries out the request, and returns a reply for each node or host that runs tasks. Raises NotSupported."""
    command, arguments = request["method"], request["arguments"]
    replies: dict[str, Any]
    if command == "revoke":
        ids = revokes.revoke(
            client, arguments["task_id"], arguments.get("terminate"), arguments.get("signal")
        )
        return [{hostname_of(_ANY_NODE): {"ok": f"tasks {', '.join(ids)} flagged as revoked"}}]
    if command == "ping":
        replies = {node: {"ok": "pong"} for node in _nodes(client)}
    elif command == "active":
        replies = _active(client, bool(arguments.get("safe")))
    elif command == "active_queues":
        replies = {node: _queues(row.get("queues")) for node, row in _nodes(client).items()}
    elif command == "stats":
        replies = {node: _stats(row) for node, row in _nodes(client).items()}
    else:
        raise NotSupported(
            f"the remote control command {command!r}",
            "it has revoke, ping, active, active_queues and stats; "
            "for all else use the command `oncekeeper` or its console",
        )
    named = {hostname_of(node): reply for node, reply in replies.items()}
    return [{name: reply} for name, reply in named.items() if name in (request["destination"] or named)]


def _nodes(client: Client) -> dict[str, Mapping[str, Any]]:
    """Returns the nodes that answer and run tasks, each with what it says of itself, and the hosts of remote
    workers."""
    try:
        try:
            rows = client.request("GET", "/v1/nodes")["nodes"]
            return _hosts(client) | {
                row["node"]: row for row in rows if row["up"] and not row.get("coordinate_only")
            }
        except Refused as error:
            if error.status != 403:
                raise
        # A submitter's token may not list the nodes, but health checks of web servers need an answer.
        return {_ANY_NODE: {}} if client.request("GET", "/v1/health")["ok"] else {}
    except ClusterUnreachable:
        return {}


def _hosts(client: Client) -> dict[str, Mapping[str, Any]]:
    """Remote workers are named after their hosts, as Celery's workers are. So those of one host count as one."""
    try:
        rows = client.request("GET", "/v1/workers")["workers"]
    except Refused as error:
        if error.status != 404:
            raise
        return {}  # the nodes' release has no remote workers
    hosts: dict[str, Mapping[str, Any]] = {}
    for row in rows:  # the newest first
        if row["state"] != "out of reach":
            others = hosts.get(row["host"], row)["queues"]
            queues = sorted({*others, *row["queues"]}) if others and row["queues"] else []
            started = datetime.now(UTC) - timedelta(milliseconds=row["since_ms_ago"])
            hosts[row["host"]] = {"queues": queues, "started": started.isoformat()}
    return hosts


def _queues(served: list[str] | None) -> list[dict[str, Any]]:
    """``served``: the node's setting ``queues``. Without it, a node serves all queues of the application."""
    known = {fit(name): queue for name, queue in current_app.amqp.queues.items()}
    queues = (known.get(name) or Queue(name) for name in served or known if name != OWN_QUEUE)
    return [queue.as_dict(recurse=True) for queue in queues]


def _stats(node: Mapping[str, Any]) -> dict[str, Any]:
    """Programs mostly ask for these to learn whether a worker is up. A node has none of Celery's other figures."""
    started_s = _seconds(node.get("started"))
    return {"pid": node.get("pid"), "uptime": started_s and round(datetime.now().timestamp() - started_s)}


def _active(client: Client, is_safe: bool) -> dict[str, list[dict[str, Any]]]:
    found: dict[str, list[dict[str, Any]]] = {node: [] for node in _nodes(client)}
    # As in Celery, a node that does not answer is missing from the replies.
    with suppress(ClusterUnreachable):
        for row in client.tasks("running") if found else ():
            with suppress(UnknownTask):
                task = client.handle(row["id"]).info()
                is_celerys = (task.handler or "").startswith(f"{APP}.") and task.queue != OWN_QUEUE
                node = (task.node or "").partition("/")[0]  # a remote worker's name begins with its host
                if not is_celerys or task.state != "running" or node not in found:
                    continue
                body = task.arguments or {}
                rest = body.get("celery", {})
                headers = rest.get("headers", {})
                name = headers.get("task") or str(task.handler).removeprefix(f"{APP}.")
                priority = rest.get("properties", {}).get("priority")
                found[node].append(
                    {
                        "id": body.get("id") or task.id,
                        "name": headers.get("shadow") or name,
                        "type": name,
                        "args": headers.get("argsrepr") if is_safe else body.get("args", []),
                        "kwargs": headers.get("kwargsrepr") if is_safe else body.get("kwargs", {}),
                        "hostname": hostname_of(node),
                        "time_start": _seconds(row.get("started")),
                        "acknowledged": True,
                        "delivery_info": {**rest.get("delivery", {}), "priority": priority},
                        "worker_pid": None,
                    }
                )
    return found


def _seconds(time: str | None) -> float | None:
    return datetime.fromisoformat(time).timestamp() if time else None
