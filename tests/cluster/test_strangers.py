"""Whoever reaches the ports of real nodes, and proves nothing, does not stop them.

Strangers that keep a processor busy show how much is left on this machine, so only the fault suite has them.
"""

from __future__ import annotations

import contextlib
import resource
from collections.abc import Iterator

import pytest

from oncekeeper.chaos.harness.strangers import crowd
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.strike_and_heal import Faults
from tests.support.real_cluster import RealCluster

pytestmark = pytest.mark.nightly
FENCED = "no heartbeat was confirmed in time"
USUAL_DESCRIPTORS = 1024
STRANGERS = 1500


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealCluster]:
    # Long leases: the machine that plays this may have much else to do.
    settings = {"session_timeout_ms": 8000, "heartbeat_ms": 1000, "fence_margin_ms": 1000}
    former = resource.getrlimit(resource.RLIMIT_NOFILE)
    with RealCluster(tmp_path_factory.mktemp("strangers"), settings=settings) as cluster:
        resource.setrlimit(resource.RLIMIT_NOFILE, (USUAL_DESCRIPTORS, former[1]))
        try:
            cluster.up()
            yield cluster
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, former)


def test_the_cluster_goes_on_and_a_killed_node_comes_back_while_strangers_crowd_its_ports(
    cluster: RealCluster,
):
    data = cluster.cluster
    leader = cluster.leader()
    killed = next(node for node in cluster.nodes if node != leader)
    crowds = (crowd("silent", STRANGERS, data, "http", leader), crowd("silent", STRANGERS, data, "raft"))
    with contextlib.ExitStack() as stack:
        for each in crowds:
            stack.enter_context(Faults(cluster.history).standing(each))
        cluster.kill(killed)
        ids = cluster.submit(count=20)
        cluster.up(killed)
        eventually("the tasks have run", lambda: cluster.effects_of(ids) == [1] * 20)
    assert not any(FENCED in cluster.log_text(node) for node in cluster.nodes)


def test_nothing_was_lost_or_done_twice_meanwhile(cluster: RealCluster):
    cluster.check()
