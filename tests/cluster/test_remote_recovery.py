"""The nodes go back to a backup while remote workers run on, and know more than the ledger does."""

import signal
import time

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from tests.support.cli_shop import oncekeeper
from tests.support.remote_cluster import remote_cluster

pytestmark = pytest.mark.nightly

FORGETS_S = 6
"""A worker forgets a settled task at its next renewal. It has had two by then."""


@pytest.mark.parametrize("command", [("backup", "restore"), ("cluster", "recover", "--from")], ids=" ".join)
def test_nothing_runs_twice_or_is_checked_while_a_worker_of_the_lost_cluster_may_run_it(tmp_path, command):
    with remote_cluster(tmp_path, nodes=1) as cluster:
        nodes = cluster.nodes
        workers = cluster.workers
        data = ("--dir", "data")
        cluster.start_worker("deaf", "--threads", "1")
        cluster.start_gated([running := 1])
        cluster.start_worker("forgetful")
        cluster.start_gated([checked := 2])
        cluster.start_gated([unchecked := 3], "unchecked")
        oncekeeper(tmp_path, "backup", "create", "backup", *data)
        cluster.open([checked, unchecked])
        eventually("two are settled", lambda: {cluster.task(n)["state"] for n in (2, 3)} == {"executed"})
        over_s = time.monotonic() + FORGETS_S
        eventually("their worker has forgotten them", lambda: time.monotonic() > over_s)

        workers.signal("deaf", signal.SIGSTOP)  # its handler runs on, and no node can tell it to stop
        nodes.kill("n1")
        nodes.forget_client()
        (tmp_path / "data").rename(tmp_path / "lost")
        try:
            oncekeeper(tmp_path, *command, "backup", *data)
            if not nodes.cluster.running():
                cluster.nodes.up()
            cluster.wait_for("start", [running], times=2)
            workers.signal("deaf", signal.SIGCONT)
            eventually("it has a new lease", lambda: len(workers.gateways("deaf")) > 1)
            cluster.open([running])
            cluster.submit("short", range(10, 20))
            cluster.wait_for("end", [running, *range(10, 20)])
            oncekeeper(tmp_path, "wait", "--idle", "--timeout", "60", "--cluster", "data")
            assert cluster.overlaps() == []
            assert cluster.effects([1, 2, 3]) == {number: ["forgetful"] for number in (1, 2, 3)}
            assert [cluster.task(n)["state"] for n in (1, 2, 3)] == ["executed", "executed", "suspect"]
        finally:
            if not nodes.processes:  # the command has started a node in the background
                oncekeeper(tmp_path, "cluster", "down", *data)
