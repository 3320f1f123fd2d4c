"""Remote workers that know only the address of a load balancer, with the default lease. Whatever happens to one
node, their running tasks are never in doubt."""

import signal
import time

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from tests.support.balancer import balancer
from tests.support.remote_cluster import CHILDREN_FROM, remote_cluster

pytestmark = pytest.mark.nightly

LEASE_S = 15
WORKERS = ("a", "b", "c")


# The balancer of tests/cluster/test_remote_storm.py ends TLS.
@pytest.mark.parametrize(
    "ends_tls", [False, pytest.param(True, marks=pytest.mark.search)], ids=["passes_tls", "ends_tls"]
)
def test_running_tasks_outlive_a_frozen_node_dead_ones_and_a_rolling_restart(tmp_path, ends_tls):
    with (
        remote_cluster(tmp_path) as cluster,
        # So a worker comes to the frozen node several times in a row, as it may by chance.
        balancer(cluster.nodes.cluster, tmp_path / "lb", ends_tls=ends_tls, weights={"n1": 10}) as address,
    ):
        nodes = cluster.nodes
        workers = cluster.workers
        running = range(12)
        for name in WORKERS:
            cluster.start_worker(name, "--threads", "8", env=address)
        workers.wait_connected()
        cluster.start_gated(running)
        passing = []

        def tasks_still_run():
            numbers = range(100 + len(passing), 112 + len(passing))
            passing.extend(numbers)
            cluster.submit("parent", numbers)
            cluster.wait_for("end", [*numbers, *(CHILDREN_FROM + number for number in numbers)])

        def all_have_left(node):
            eventually(f"all have left {node}", lambda: all(workers.gateways(n)[-1] != node for n in WORKERS))

        assert "n1" in [workers.gateways(name)[-1] for name in WORKERS]
        nodes.signal("n1", signal.SIGSTOP)
        over_s = time.monotonic() + LEASE_S
        all_have_left("n1")
        cluster.submit("short", meanwhile := range(20, 44))
        cluster.wait_for("end", meanwhile)
        eventually("the time of a lease has passed", lambda: time.monotonic() > over_s)
        nodes.signal("n1", signal.SIGCONT)
        nodes.wait_up()
        tasks_still_run()

        for choose in (nodes.leader, lambda: workers.gateways("a")[-1]):
            nodes.kill(killed := choose())
            all_have_left(killed)
            tasks_still_run()
            cluster.nodes.up(killed)

        for at, node in enumerate(nodes.names):
            assert nodes.stop(node) == {node: 0}
            cluster.open(running[at : at + 1])
            cluster.nodes.up(node)
        tasks_still_run()

        cluster.open(running)
        everything = [*running, *meanwhile, *passing, *(CHILDREN_FROM + number for number in passing)]
        cluster.all_once(everything)
        assert cluster.noted("start", everything) == sorted(everything)
        assert cluster.noted("check", everything) == cluster.doubted([*running, *passing]) == []
        assert workers.stop(*WORKERS) == [0, 0, 0]
