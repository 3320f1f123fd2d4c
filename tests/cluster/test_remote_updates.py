"""Remote workers with old and new code side by side. No task dies for being new."""

import signal
import time
from collections import Counter

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.node.coordinator.other_apps import KNOWN_LOOK_MS
from tests.support.remote_cluster import remote_cluster

pytestmark = pytest.mark.nightly

OLD = {"REMOTE_VERSION": "old"}
NEW = {"REMOTE_VERSION": "new"}


@pytest.fixture
def cluster(tmp_path, request):
    with remote_cluster(tmp_path, nodes=getattr(request, "param", 3), worker_lease_ms=60_000) as made:
        yield made
        assert made.nodes.status()["tasks"]["dead"] == 0


def start(cluster, name, version, **how):
    cluster.start_worker(name, env=version, **how)
    cluster.workers.wait_connected(name)


def ran_in(cluster, numbers):
    def have_ended():
        assert cluster.nodes.status()["tasks"]["dead"] == 0
        return all(cluster.effects(numbers).values())

    eventually("all have taken effect", have_ended, 60)
    return Counter(worker for by in cluster.effects(numbers).values() for worker in by)


def wait_passed(cluster, first):
    """Waits until later tasks have overtaken those that were just submitted, and these had the time to die."""
    cluster.submit("short", later := range(first, first + 24))
    ran_in(cluster, later)
    over_s = time.monotonic() + 2 * KNOWN_LOOK_MS / 1000
    eventually("the nodes have looked at them again", lambda: time.monotonic() > over_s)


def schedules(cluster):
    return [each["name"] for each in cluster.nodes.client.request("GET", "/v1/schedules")["schedules"]]


def test_each_task_runs_in_the_code_that_it_fits_during_an_update_and_a_rollback(cluster):
    start(cluster, "old", OLD)
    cluster.submit("added", range(1, 25))
    wait_passed(cluster, 1000)

    start(cluster, "new", NEW)
    cluster.submit("changed", range(100, 124), cents=5)
    cluster.submit("changed", range(200, 224), amount="0.05")
    cluster.submit("removed", range(300, 324))
    assert ran_in(cluster, [*range(1, 25), *range(200, 224)]) == {"new": 48}
    assert ran_in(cluster, [*range(100, 124), *range(300, 324)]) == {"old": 48}

    assert cluster.workers.stop("old") == [0]
    cluster.submit("removed", range(400, 424))
    wait_passed(cluster, 2000)
    cluster.wait_for("tick", [0])

    start(cluster, "old-again", OLD)
    cluster.submit("changed", range(500, 524), amount="0.05")
    assert ran_in(cluster, range(500, 524)) == {"new": 24}
    assert cluster.workers.stop("new") == [0]
    cluster.submit("changed", range(600, 624), cents=5)
    assert ran_in(cluster, [*range(400, 424), *range(600, 624)]) == {"old-again": 48}
    eventually("the schedule has gone with its code", lambda: schedules(cluster) == [], 60)
    assert cluster.noted("start", cluster.handles) == sorted(cluster.handles)


def test_new_arguments_wait_for_the_only_new_worker_while_it_has_no_connection(cluster):
    start(cluster, "old", OLD, nodes=["n1"])
    start(cluster, "new", NEW, nodes=["n3"])
    cluster.workers.signal("new", signal.SIGSTOP)
    assert cluster.nodes.stop("n3") == {"n3": 0}
    cluster.nodes.up("n3")
    cluster.submit("changed", range(1, 25), amount="0.05")
    wait_passed(cluster, 3000)
    cluster.workers.signal("new", signal.SIGCONT)
    assert ran_in(cluster, range(1, 25)) == {"new": 24}


@pytest.mark.parametrize("cluster", [1], indirect=True)
def test_without_workers_schedules_fire_and_tasks_wait_also_after_a_restart_of_all_nodes(cluster):
    def waiting():
        return cluster.nodes.client.request("GET", "/v1/backlog")["waiting"]

    start(cluster, "before", NEW)
    assert cluster.workers.stop("before") == [0]
    cluster.submit("added", range(1, 25))
    assert set(cluster.nodes.stop(*cluster.nodes.names).values()) == {0}
    cluster.nodes.up()
    cluster.submit("short", range(25, 49))
    assert schedules(cluster) == ["remote.tick"]
    ticks = len(cluster.noted("tick", [0]))
    before = max(48, waiting())
    eventually("the schedule fires", lambda: waiting() >= before + 3, 60)

    start(cluster, "after", NEW)
    assert ran_in(cluster, range(1, 49)) == {"after": 48}
    cluster.wait_for("tick", [0], times=ticks + 3)
