"""Shows the tasks that are linked to a task."""

from __future__ import annotations

from oncekeeper.dedup.ids import TaskId
from oncekeeper.node.api import NodeApi, cache_of
from oncekeeper.node.views.graph.graph import GraphAnswer, graph_of
from oncekeeper.node.views.graph.related_tasks import RelatedTasks


async def get_graph(node: NodeApi, id: TaskId) -> GraphAnswer:
    """The chain or group of a task

    `boxes` has the task, what it waits for, what waits or waited for it, what it submitted, which task submitted
    it, and so on from each of them. A large group is one box. If the answer may be incomplete, `gaps` says why.
    """
    return await graph_of(node, cache_of(node, RelatedTasks), id)
