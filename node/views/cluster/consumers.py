"""Lists who runs tasks, with only as much about each as a health check needs. A submitter may see this."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from oncekeeper.node.api import NodeApi
from oncekeeper.node.fan_out import ask_all
from oncekeeper.node.views.cluster.workers import WorkerState, worker_rows
from oncekeeper.node.views.task.texts import when

Queues = Annotated[tuple[str, ...], Meta(description="empty: all")]


class ConsumingNode(msgspec.Struct):
    node: str
    version: str
    pid: int
    started: str | None
    queues: Queues = ()


class ConsumingWorker(msgspec.Struct):
    host: str
    release: str
    code: str
    queues: Queues
    state: WorkerState
    since_ms_ago: int


class ConsumersAnswer(msgspec.Struct):
    nodes: Annotated[list[ConsumingNode], Meta(description="those that answer, and run tasks themselves")]
    workers: Annotated[list[ConsumingWorker], Meta(description="remote workers, the newest first")]


class _Peer(ConsumingNode):
    coordinate_only: bool = False


async def list_consumers(node: NodeApi) -> ConsumersAnswer:
    who = node.identity
    own = _Peer(
        who.node,
        who.version,
        who.pid,
        when(who.started_ms),
        tuple(node.local_status().queues),
        who.coordinate_only,
    )
    peers, _ = await ask_all(node, "/v1/node", _Peer)
    nodes = (each for each in (own, *peers.values()) if not each.coordinate_only)
    return ConsumersAnswer(
        [ConsumingNode(each.node, each.version, each.pid, each.started, each.queues) for each in nodes],
        msgspec.convert(worker_rows(node), list[ConsumingWorker], from_attributes=True),
    )
