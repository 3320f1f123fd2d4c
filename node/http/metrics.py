"""Numbers for Prometheus and for autoscalers, and where Prometheus finds all nodes."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec
from aiohttp import web
from msgspec import Meta

from oncekeeper.message.envelope import NAME
from oncekeeper.node.api import ApiError, NodeApi
from oncekeeper.node.http.requests import Query, Text
from oncekeeper.node.telemetry.metrics import as_json, prometheus_text
from oncekeeper.node.views.cluster.metrics import gather
from oncekeeper.node.views.counts.demand import BacklogAnswer, count_demand
from oncekeeper.text.cutting import quoted
from oncekeeper.text.lists import items_with_gaps


async def get_metrics(node: NodeApi) -> str:
    """Metrics for Prometheus

    They are those of this node alone; docs/reference/metrics.md says what each counts.
    """
    return prometheus_text(await gather(node))


async def get_snapshot(node: NodeApi) -> dict[str, Any]:
    """The same metrics as JSON

    A number, or a list with the labels and the `value` of each series. Histograms have `count` and `sum`.
    """
    return as_json(await gather(node))


class BacklogQuery(Query):
    queues: Annotated[str, Meta(description="names with commas between them; by default all queues")] = ""


async def get_backlog(node: NodeApi, query: BacklogQuery) -> BacklogAnswer:
    """How many tasks need a worker, for an autoscaler

    Any node counts for the whole cluster, also while no worker runs. Tasks that wait for a limit count, and so do
    those of `kind="pulled"`. An outbox that may have rows needs one worker. 503: the number cannot be known now.
    """
    names = items_with_gaps(query.queues) if query.queues else []
    for name in names:
        if not NAME.fullmatch(name):
            raise ApiError(400, f"queues: the name {quoted(name)} must match {NAME.pattern}", "queues")
    return await count_demand(node, frozenset(names))


class TargetsQuery(Query):
    cluster: Text = ""


class TargetRow(msgspec.Struct):
    targets: list[str]
    labels: dict[str, str]


async def get_targets(node: NodeApi, request: web.Request, query: TargetsQuery) -> list[TargetRow]:
    """All nodes, for `http_sd_configs` of Prometheus

    `cluster` is the value of the label of this name; without it, the first digits of the cluster's id.
    """
    who = node.identity
    labels = {"cluster": query.cluster or who.cluster_id[:8], "__scheme__": request.scheme}
    labels["__metrics_path__"] = "/v1/metrics"
    nodes = {who.node: who.http, **node.peers}
    return [TargetRow([address], {**labels, "node": name}) for name, address in sorted(nodes.items())]
