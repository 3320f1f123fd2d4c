"""Nodes that leave tasks to others: they have no application, or serve only some queues."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from oncekeeper.cli.starting import wait_ready
from tests.support.real_cluster import RealCluster
from tests.support.served_queues import nodes_serve_their_queues

TASKS = 60


@pytest.mark.nightly
def test_a_node_without_an_application_leaves_all_tasks_to_the_others(tmp_path: Path) -> None:
    with RealCluster(tmp_path, nodes=2) as cluster:
        cluster.start("n1")
        cluster.start_node("n2", {"app": ""})
        api = cluster.api()
        wait_ready(api, 40, lambda: None)
        ids = [task_id for _ in range(TASKS) for task_id in cluster.submit("once")]
        cluster.check()
        assert cluster.effects_of(ids) == [1] * TASKS


@pytest.mark.nightly
def test_each_node_takes_only_tasks_of_the_queues_that_it_serves(tmp_path: Path) -> None:
    with RealCluster(tmp_path, nodes=3) as cluster:
        nodes_serve_their_queues(cluster)


@pytest.mark.nightly
def test_a_node_does_not_start_if_the_application_names_no_such_queue(tmp_path: Path) -> None:
    with RealCluster(tmp_path, nodes=1) as cluster:
        cluster.start_node("n1", {"queues": "apartt"})
        assert cluster.ended() == {"n1": 1}
        assert "the application names no queue 'apartt', only apart, default" in cluster.log_text("n1")


@pytest.mark.nightly
@pytest.mark.parametrize("port", ["raft", "http", "wake"])
def test_a_node_whose_port_is_taken_says_where_to_change_it(tmp_path: Path, port: str) -> None:
    with RealCluster(tmp_path, nodes=1) as cluster:
        peer = cluster.cluster.peers["n1"]
        number = {"raft": peer.raft.port, "http": peer.http.port, "wake": peer.wake}[port]
        kind = socket.SOCK_DGRAM if port == "wake" else socket.SOCK_STREAM
        with socket.socket(type=kind) as taker:
            taker.bind(("127.0.0.1", number))
            if port != "wake":
                taker.listen()
            cluster.start_node("n1")
            assert cluster.ended() == {"n1": 1}
        log = cluster.log_text("n1")
        assert "error: another process has a port of n1: " in log, log
        assert str(number) in log, log
        assert f"change nodes.n1 in {cluster.cluster.dir / 'cluster.json'}" in log, log
