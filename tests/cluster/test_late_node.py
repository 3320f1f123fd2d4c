"""A node that was down shows the same decisions as the others."""

from __future__ import annotations

from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.message.times import wall_ms
from tests.support.real_cluster import RealCluster

pytestmark = pytest.mark.nightly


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

        cluster.up("n3")

        def recorded() -> list[int]:
            events = cluster.api("n3").get(f"/v1/tasks/{task.id}?local=1")["events"]
            return [event["at_ms"] for event in events]

        eventually("n3 has recorded it", recorded)
        assert before_ms <= recorded()[0] <= after_ms
        for node in ("n1", "n2", "n3"):
            assert before_ms <= round(cancelled(cluster, node)[str(task.id)]) <= after_ms, node


def test_a_node_that_has_caught_up_by_a_snapshot_lists_the_cancels_that_it_has_missed(tmp_path: Path) -> None:
    with RealCluster(tmp_path, settings={"journal_entries_max": 100}) as cluster:
        cluster.start("n1", "n2")
        cluster.wait_up("n1", "n2")
        tasks = [cluster.client.submit("real.once", {"name": "never"}, delay="1h") for _ in range(250)]
        for task in tasks:
            task.cancel()

        cluster.up("n3")

        def whole_page() -> dict[str, Any] | None:
            page = cluster.api("n3").get("/v1/tasks?state=cancelled&limit=1000")
            return None if page["unreachable"] or page["stale"] else page

        page = eventually("all nodes answer n3", whole_page)
        assert cluster.api("n3").get(f"/v1/tasks/{tasks[0].id}?local=1")["events"] == []
        assert [row["id"] for row in page["tasks"]] == [task.id for task in reversed(tasks)]
