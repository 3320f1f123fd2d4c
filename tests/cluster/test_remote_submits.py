"""On a real remote worker, submits in handlers, results and ``after`` work as on a node's own worker."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.harness.worker_processes import WorkerProcesses, worker_environment
from oncekeeper.connection.api_client import ApiClient, NoReply
from oncekeeper.connection.discovery import role_token, tls_context
from tests.support.real_cluster import RealCluster
from tests.support.recorder import lines

APP = "tests.support.remote_orders:app"


@contextmanager
def coordinating(folder: Path, nodes: int) -> Iterator[tuple[RealCluster, WorkerProcesses]]:
    """The workers have a token for the queue "orders"."""
    with RealCluster(folder, nodes=nodes, app=APP, coordinate_only=True) as cluster:
        cluster.workers.environment |= worker_environment(cluster.cluster, (), ["orders"])
        yield cluster, cluster.workers


def effects(cluster: RealCluster, name: str) -> list[str]:
    return sorted(line for line in lines(cluster.home / "effects") if name in line)


def once(name: str, attempt: int = 1) -> list[str]:
    packed = [f"pack {name} {number} of attempt {attempt}" for number in (1, 2)]
    return [f"bill {name} [10, 20]", f"order {name}", *packed]


def order(cluster: RealCluster, ending: str) -> None:
    cluster.client.submit("orders.order", {"name": ending, "ending": ending}, queue="orders")


@pytest.mark.nightly
def test_the_submits_of_a_handler_exist_if_and_only_if_it_took_effect(tmp_path: Path) -> None:
    with coordinating(tmp_path, 1) as (cluster, workers):
        cluster.up()
        workers.start("w1")
        workers.wait_connected()
        for ending in ("returns", "raises", "forks", "dies"):  # one by one, so that no other task dies, too
            order(cluster, ending)
            cluster.wait_idle()
        assert effects(cluster, "returns") == once("returns")
        assert effects(cluster, "raises") == once("raises", attempt=2)
        assert effects(cluster, "forks") == [*once("forks"), "pack forks 3 of attempt 1"]
        assert effects(cluster, "dies") == once("dies")


@pytest.mark.nightly
def test_another_worker_stores_the_notes_of_one_that_was_killed(tmp_path: Path) -> None:
    with coordinating(tmp_path, 3) as (cluster, workers):
        cluster.up()
        workers.start("first")
        workers.wait_connected()
        order(cluster, "hangs")
        eventually("the effect", lambda: effects(cluster, "hangs") == ["order hangs"])
        workers.kill("first")
        cluster.kill("n1")  # its address is the first one that a worker tries
        workers.start("second")
        eventually("the bill", lambda: len(effects(cluster, "hangs")) >= 4, 120)
        cluster.start("n1")
        cluster.wait_idle()
        assert effects(cluster, "hangs") == once("hangs")


@pytest.mark.nightly
def test_a_node_without_a_lease_writes_nothing_for_workers(tmp_path: Path) -> None:
    with coordinating(tmp_path, 3) as (cluster, _):
        cluster.start("n1")  # it has no majority
        found = cluster.client.cluster
        nodes = ApiClient(found.addresses, role_token(found.token, "worker"), tls_context(found.ca))
        call = b'{"call":"keep","results":[{"id":1,"handler":"f","text":"MQ=="}],"notes":[]}'

        def answer() -> object:
            try:
                return nodes.ask_one(found.addresses[0], "POST", "/v1/log", call, timeout_s=30, connect_s=30)
            except NoReply:
                return None

        status, content = eventually("an answer", answer)
        nodes.close()
        assert (status, b"this node has no lease" in content) == (503, True)
