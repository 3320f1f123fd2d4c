"""A node that was down shows the same decisions as the others."""

from __future__ import annotations

from datetime import datetime
from pathlib import Path

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.message.times import wall_ms
from tests.support.real_cluster import RealCluster


def cancelled(cluster: RealCluster, node: str) -> dict[str, float]:
    """Returns when each task was cancelled, as this node shows it."""
    rows = cluster.api(node).get("/v1/tasks?state=cancelled")["tasks"]
    return {row["id"]: datetime.fromisoformat(row["ended"]).timestamp() * 1000 for row in rows}


def test_a_cancel_keeps_its_time_on_a_node_that_learns_of_it_later(tmp_path: Path) -> None:
    with RealCluster(tmp_path) as cluster:
        cluster.start("n1", "n2")
        cluster.wait_up("n1", "n2")
        task = cluster.client.submit("real.once", {"name": "never"}, delay="1h")
        before_ms = wall_ms()
        task.cancel()
        after_ms = wall_ms()

        cluster.start("n3")
        cluster.wait_up()
        eventually("n3 lists it", lambda: cancelled(cluster, "n3"))

        for node in ("n1", "n2", "n3"):
            assert before_ms <= round(cancelled(cluster, node)[str(task.id)]) <= after_ms, node
