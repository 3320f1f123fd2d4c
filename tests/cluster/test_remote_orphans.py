"""A task on a remote worker whose node has died, and that the next owner of its partition cannot get to."""

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.node.session.assignment import owners
from tests.support.remote_cluster import remote_cluster

pytestmark = pytest.mark.nightly


def test_a_task_behind_thousands_that_wait_for_its_place_under_a_limit_is_settled(tmp_path):
    with remote_cluster(tmp_path, {"partitions": 1}) as cluster:
        client = cluster.nodes.client
        cluster.workers.start("worker")
        cluster.workers.wait_connected()
        client.request("POST", "/v1/queues/default/limits", json={"concurrency": 1})
        first = client.submit("remote.gated", {"number": 1}, queue="other")
        client.submit_many("remote.gated", [{"number": 3}] * 10_000, queue="default", after=[first])
        cluster.start_gated([2])
        cluster.open([1])
        first.result(timeout=60)
        cluster.nodes.kill(owners(1, cluster.nodes.names)[0])
        cluster.open([2])
        eventually("the next task starts", lambda: cluster.noted("starts", [3]), 180)
        assert cluster.noted("effects", range(4)) == [1, 2]
        assert cluster.noted("checks", range(4)) == []
