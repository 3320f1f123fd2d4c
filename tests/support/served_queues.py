"""The test of nodes that serve only some queues, for each log."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.dedup.ids import TaskId, id_text
from tests.support.real_cluster import RealCluster

TASKS = 40


def nodes_serve_their_queues(cluster: RealCluster) -> None:
    """n2 serves the queue "apart", and the others serve "default"."""
    for node in ("n1", "n2", "n3"):
        cluster.start_node(node, {"queues": "apart" if node == "n2" else "default"})
    cluster.wait_up()
    default = cluster.submit(count=TASKS)
    apart = cluster.submit(count=TASKS, queue="apart")
    keyed = [task_id for at in range(TASKS) for task_id in cluster.submit(key=f"k{at}", queue="apart")]
    cluster.wait_idle()
    assert _nodes_of(cluster, (*apart, *keyed)) == {"n2"}
    assert _nodes_of(cluster, default) <= {"n1", "n3"}
    cluster.stop("n2")
    waiting = cluster.submit(count=TASKS, queue="apart")
    unknown = cluster.submit(queue="elsewhere")
    others = cluster.submit(count=TASKS)
    eventually("the others run", lambda: cluster.effects_of(others) == [1] * TASKS)
    status: dict[str, Any] = {}

    def is_told() -> bool:
        status.update(cluster.status() or {})
        return bool(status) and status["unserved_queues"] == ["apart", "elsewhere"]

    eventually("status names the queues that no node serves", is_told)
    assert status["tasks"]["waiting"] >= TASKS
    assert cluster.effects_of(waiting) == [0] * TASKS
    story = cluster.cli("why", id_text(next(iter(waiting))))["story"]
    assert "No live node serves queue apart, so nothing of it starts." in " ".join(story), story
    cluster.start_node("n2")
    cluster.check()
    everything = (*default, *apart, *keyed, *waiting, *others, *unknown)
    assert cluster.effects_of(everything) == [1] * len(everything)


def _nodes_of(cluster: RealCluster, ids: Iterable[TaskId]) -> set[str]:
    """Returns the nodes that ran these tasks."""
    answers = (cluster.api().get(f"/v1/tasks/{id_text(task_id)}") for task_id in ids)
    return {attempt["node"] for answer in answers for attempt in answer["attempts"]}
