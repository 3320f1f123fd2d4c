"""A cluster is upgraded node by node while tasks run, and a former release cannot come back afterwards."""

from __future__ import annotations

from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.node.cluster.supervisor import EXIT_BAD_CONFIG
from oncekeeper.raft.ledger.versions import NEWEST
from tests.support.real_cluster import RealCluster

FORMER = {"ledger_version_max": NEWEST - 1}


def versions(cluster: RealCluster) -> dict[str, int]:
    """The ledger's version on each node that runs."""
    return {node: cluster.api(node).get("/v1/node")["ledger_version"] for node in cluster.running()}


@pytest.mark.nightly
def test_a_rolling_upgrade_loses_nothing_and_ends_with_the_new_rules(tmp_path: Path) -> None:
    with RealCluster(tmp_path, settings=FORMER) as cluster:
        cluster.up()
        for node in cluster.nodes:
            cluster.submit("once", count=50)
            cluster.submit("reckon", count=50)
            assert set(versions(cluster).values()) == {NEWEST - 1}
            assert cluster.stop(node) == {node: 0}
            cluster.submit("once", count=50)
            cluster.start_node(node, {"ledger_version_max": 0})
            cluster.wait_up()
        raised = dict.fromkeys(cluster.nodes, NEWEST)
        eventually("all nodes have the new version", lambda: versions(cluster) == raised)
        cluster.submit("once", count=50)
        cluster.check()

        cluster.stop("n2")
        cluster.start("n2")  # with the setting of its cluster: the former release
        assert cluster.ended() == {"n2": EXIT_BAD_CONFIG}
        said = f"ledger has version {NEWEST}, and this program knows versions up to {NEWEST - 1}: install"
        assert said in cluster.log_text("n2")
        cluster.start_node("n2", {"ledger_version_max": 0})
        cluster.wait_up()
        cluster.submit("once", count=50)
        cluster.check(troubled=("n2",))


@pytest.mark.nightly
def test_nodes_with_the_old_application_leave_new_tasks_to_those_that_know_them(tmp_path: Path) -> None:
    new = {"ONCE_TEST_NEW_APP": "1"}
    with RealCluster(tmp_path) as cluster:
        cluster.start("n1", "n2")
        cluster.up("n3", env=new)
        # Each submit goes to one partition, so 48 of them reach every node.
        ids = [task_id for _ in range(48) for task_id in cluster.submit("novel", count=2)]
        waits = "tasks of 'real.novel' wait: the application of n3 has it, and not the one here"
        for node in ("n1", "n2"):
            eventually(f"{node} leaves them", lambda node=node: waits in cluster.log_text(node))
        for node in ("n1", "n2"):
            cluster.stop(node)
            cluster.up(node, env=new)
        cluster.check()
        assert cluster.effects_of(ids) == [1] * len(ids)
