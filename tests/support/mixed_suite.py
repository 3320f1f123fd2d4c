"""Nodes that have the application, together with remote workers; for each log."""

from oncekeeper.chaos.harness.waiting import eventually
from tests.support.remote_cluster import remote_cluster

SMALL = {"cpu_workers": 0, "io_threads": 2}


def who_ran(cluster, numbers):
    return {worker for by in cluster.effects(numbers).values() for worker in by}


def workers_get_what_the_nodes_have_no_room_for(folder, log_settings=None):
    with remote_cluster(folder, log_settings, coordinate_only=False, **SMALL) as cluster:
        cluster.submit("gated", numbers := range(20))
        eventually("the nodes run some", lambda: cluster.noted("start", numbers))
        cluster.start_worker("extra", "--threads", "32")
        cluster.wait_for("start", numbers)
        at_worker = sorted({each.number for each in cluster.events() if each.worker == "extra"})
        cluster.nodes.kill(killed := cluster.workers.gateways("extra")[-1])
        cluster.nodes.up(killed)
        cluster.open(numbers)
        cluster.all_once(numbers)
        assert who_ran(cluster, numbers) == {"node", "extra"}
        assert cluster.noted("check", at_worker) == []

        assert cluster.workers.stop("extra") == [0]
        cluster.submit("short", range(100, 124))
        cluster.all_once(range(100, 124))


def workers_serve_the_queue_that_the_nodes_leave_out(folder, log_settings=None):
    with remote_cluster(folder, log_settings, coordinate_only=False, queues="mail", **SMALL) as cluster:
        for name, first in (("first", 0), ("second", 100)):
            early, mails, late = (range(first + at, first + at + 24) for at in (0, 24, 48))
            cluster.submit("short", early)
            cluster.submit("mail", mails, queue="mail")
            cluster.wait_for("end", mails)
            cluster.start_worker(name, "--queues", "default")
            cluster.workers.wait_connected()
            cluster.submit("short", late)
            cluster.all_once([*early, *mails, *late])
            assert (who_ran(cluster, mails), who_ran(cluster, [*early, *late])) == ({"node"}, {name})
            assert cluster.workers.stop(name) == [0]
