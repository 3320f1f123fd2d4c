"""Nodes come and go while tasks run, and each task takes effect once."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.cli.members import announce, make_files, new_address
from oncekeeper.dedup.ids import TaskId
from oncekeeper.node.cluster.supervisor import EXIT_BAD_CONFIG
from oncekeeper.raft.ledger.versions import NEWEST
from tests.support.real_cluster import RealCluster


class ChangingCluster(RealCluster):
    """A cluster whose members change. While it waits for something, it submits tasks."""

    def submit_until(self, what: str, is_so: Callable[[], bool]) -> None:
        def look() -> bool:
            self.submit("once", count=5)
            return is_so()

        eventually(what, look)

    def voters(self) -> set[str]:
        return {row["node"] for row in self.api().get("/v1/members")["members"] if row["votes"]}

    def wait_changeable(self) -> None:
        self.submit_until(
            "members may change", lambda: self.api().get("/v1/node")["ledger_version"] == NEWEST
        )

    def add(self, replaces: str = "", *, votes: bool = True) -> str:
        """Does what `oncekeeper node add` does, but starts the node as a child of the test."""
        api = self.api()
        name, address = new_address(api.get("/v1/members"), None)
        make_files(self.cluster, name)
        self.cluster = announce(api, self.cluster, name, address, replaces, votes)
        self.names = self.nodes = tuple(self.cluster.peers)
        self.start_node(name)
        return name

    def see_removed(self, node: str) -> None:
        """Waits until a node is no member any more, and checks that its process ended for that reason."""
        self.submit_until(f"{node} is gone", lambda: node not in self.members())
        if node in self.processes:
            assert self.ended() == {node: EXIT_BAD_CONFIG}
        self.names = self.nodes = tuple(name for name in self.nodes if name != node)

    def members(self) -> set[str]:
        return {row["node"] for row in self.api().get("/v1/members")["members"]}


@pytest.mark.nightly
def test_all_nodes_of_a_cluster_are_replaced_while_tasks_run_and_each_runs_once(tmp_path: Path) -> None:
    with ChangingCluster(tmp_path) as cluster:
        cluster.up()
        cluster.wait_changeable()
        # A node is added, and the leader leaves in order.
        cluster.add()
        cluster.submit_until("n4 votes", lambda: "n4" in cluster.voters())
        leader = cluster.leader()
        cluster.cli("node", "remove", leader)
        cluster.see_removed(leader)
        # A dead node is replaced. Later it cannot start any more.
        dead, last = (node for node in cluster.nodes if node != "n4")
        cluster.kill(dead)
        cluster.add(replaces=dead)
        cluster.see_removed(dead)
        assert cluster.voters() == {last, "n4", "n5"}
        cluster.start_node(dead)
        assert cluster.ended() == {dead: EXIT_BAD_CONFIG}
        # The node that shall be replaced is killed in the middle of that, and so is the leader.
        cluster.add(replaces=last)
        killed = cluster.leader()
        cluster.kill(killed)
        if killed != last:
            cluster.start_node(killed)
        cluster.see_removed(last)
        assert cluster.voters() == {"n4", "n5", "n6"}
        cluster.submit("reckon", count=50)
        cluster.wait_up()
        cluster.check()


@pytest.mark.nightly
def test_an_observer_and_a_voter_die_at_work_and_each_task_runs_once(tmp_path: Path) -> None:
    with ChangingCluster(tmp_path) as cluster:
        cluster.up()
        cluster.wait_changeable()
        first, second = (cluster.add(votes=False) for _ in range(2))
        cluster.wait_up()
        pids = {cluster.processes[node].pid for node in (first, second)}
        held: list[TaskId] = []

        def work() -> bool:
            held.extend(cluster.submit("once", wait="after"))
            return pids <= cluster.caught_by(held)

        eventually("both observers run tasks", work)
        assert cluster.voters() == {"n1", "n2", "n3"}
        leader = cluster.leader()
        follower = next(node for node in ("n1", "n2", "n3") if node != leader)
        cluster.kill(first)
        cluster.kill(follower)
        for task_id in held:
            cluster.release(task_id)
        cluster.start_node(first)
        cluster.start_node(follower)
        cluster.wait_up()
        # An observer gets the leader's vote, and the other one is removed.
        cluster.cli("node", "vote", second)
        cluster.cli("node", "vote", leader, "--no")
        assert cluster.voters() == {"n1", "n2", "n3", second} - {leader}
        cluster.cli("node", "remove", first)
        cluster.see_removed(first)
        cluster.check()
