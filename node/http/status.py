"""The state of the cluster and of its nodes."""

from __future__ import annotations

from typing import Annotated

import msgspec
from aiohttp import web
from msgspec import Meta

from oncekeeper.node.api import (
    LocalStatus,
    NodeApi,
    Unavailable,
)
from oncekeeper.node.http.requests import REFUSED, LocalQuery, Query
from oncekeeper.node.views.cluster.node_rows import NodeRow, NodesAnswer, all_nodes, this_node
from oncekeeper.node.views.cluster.status import StatusAnswer, cluster_status, own_report
from oncekeeper.node.views.cluster.workers import WorkersAnswer, list_workers


async def get_status(node: NodeApi, query: LocalQuery) -> StatusAnswer | LocalStatus:
    """Tasks by state

    `paused` and `dependent` count those of the waiting tasks that wait for their queue, or for other tasks.
    `estimated`: there are too many to count them one by one, so unread tasks count as waiting. `idle` is true if
    all partitions were reported, and at one moment after the request no task was waiting, delayed, running or in
    an outbox. There may still be tasks in doubt; `held` counts those that wait for a person.
    `fresh` is false without a quorum.
    """
    return await own_report(node) if query.local else await cluster_status(node)


class NodeQuery(Query):
    digest: Annotated[
        bool,
        Meta(
            description="1: also `ledger_digest`, equal on all nodes of equal `ledger_index`; costs time in the"
            " ledger's size"
        ),
    ] = False


async def get_node(node: NodeApi, request: web.Request, query: NodeQuery) -> NodeRow:
    """This node

    Its identity, the public part of its configuration, and its state. `build` is a digest of the node's own
    code: it differs between two commits that have the same `version`. `restarts`: a command is restarting it.
    """
    return await this_node(node, request.app[REFUSED], query.digest)


async def get_nodes(node: NodeApi, request: web.Request) -> NodesAnswer:
    """All nodes

    There is one row for each node. A node that did not answer has `up: false` and the `error`. `sessions` is
    what the ledger holds of each live node.
    """
    return await all_nodes(node, request.app[REFUSED])


async def get_workers(node: NodeApi) -> WorkersAnswer:
    """All remote workers

    A worker is listed while it has a lease. `draining`: it takes no more tasks. `out of reach`: this node has no
    connection to it, and its tasks are in doubt once its lease has lapsed and their grace period is over.
    """
    return await list_workers(node)


class HealthAnswer(msgspec.Struct):
    ok: bool
    takes_work: bool


class HealthQuery(Query):
    ready: Annotated[bool, Meta(description="1: the status is 503 while the node takes no work")] = False


async def get_health(node: NodeApi, query: HealthQuery) -> HealthAnswer:
    """Whether the node lives

    For probes. Needs no token, so it says nothing that a stranger could use.
    """
    if query.ready and not node.takes_work:
        raise Unavailable("this node takes no work now")
    return HealthAnswer(True, node.takes_work)
