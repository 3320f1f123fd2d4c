"""Remote workers on real nodes that have no application: they come, go, and outlive nodes."""

import signal

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.harness.worker_processes import worker_environment
from oncekeeper.node.session.assignment import owners
from tests.support.remote_cluster import remote_cluster


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with remote_cluster(tmp_path_factory.mktemp("remote"), worker_lease_ms=10_000) as made:
        yield made


@pytest.fixture
def cluster(shared):
    yield shared
    shared.stop_workers()


def stories(cluster, handles):
    """Returns for each task how its attempts ended, and whether it was ever in doubt."""
    found = [cluster.nodes.client.request("GET", f"/v1/tasks/{handle.id}") for handle in handles]
    return [([each["ending"] for each in task["attempts"]], bool(task["events"])) for task in found]


def test_one_worker_runs_the_tasks_of_all_nodes_and_only_of_its_queues(cluster):
    numbers = range(100, 160)
    cluster.start_worker("default", "--queues", "default", "--threads", "1", nodes=["n1"])
    cluster.workers.wait_connected()
    (mail,) = cluster.submit("mail", [99], queue="mail")
    handles = cluster.nodes.client.submit_many("remote.short", [{"number": number} for number in numbers])
    handles = [*handles, *cluster.submit("short", range(12))]
    assert [handle.result(timeout=60) for handle in handles] == [2 * n for n in (*numbers, *range(12))]
    assert cluster.noted("end", range(200)) == [*range(12), *numbers]

    cluster.start_worker("mail", "--queues", "mail")
    mail.result(timeout=60)
    assert cluster.noted("end", [99]) == [99]


@pytest.mark.nightly  # the other tests of this file run remote workers, and kill them
def test_running_tasks_outlive_the_nodes_that_gave_them_out_and_are_never_in_doubt(cluster):
    numbers = range(200, 212)
    nodes = cluster.nodes
    workers = cluster.workers
    cluster.start_worker("survivor")
    handles = cluster.start_gated(numbers)

    killed = workers.gateways("survivor")[-1]
    nodes.kill(killed)
    cluster.open(numbers[:6])  # some end while nobody follows them
    eventually("another gateway", lambda: workers.gateways("survivor")[-1] != killed)
    nodes.up(killed)
    stopped = workers.gateways("survivor")[-1]
    assert nodes.stop(stopped) == {stopped: 0}
    nodes.up(stopped)
    cluster.open(numbers)

    assert [handle.result(timeout=60) for handle in handles] == [2 * number for number in numbers]
    cluster.all_once(numbers)
    assert (cluster.noted("start", numbers), cluster.noted("check", numbers)) == ([*numbers], [])
    assert stories(cluster, handles) == [(["done"], False)] * 12


@pytest.mark.nightly
def test_sigterm_lets_running_tasks_finish_and_leaves_the_others_to_the_next_worker(cluster):
    cluster.start_worker("old", "--threads", "2")
    running = cluster.start_gated([300, 301])
    cluster.workers.signal("old", signal.SIGTERM)
    eventually("it stops", lambda: "stopping" in cluster.workers.log_text("old"))
    (waiting,) = cluster.submit("gated", [302])
    cluster.open([300, 301, 302])
    assert cluster.workers.ended("old") == 0
    assert cluster.noted("end", range(300, 303)) == [300, 301]

    cluster.start_worker("new")
    assert waiting.result(timeout=60) == 604
    cluster.all_once(range(300, 303))
    assert cluster.noted("start", range(300, 303)) == [300, 301, 302]
    assert stories(cluster, [*running, waiting]) == [(["done"], False)] * 3


def test_the_tasks_of_a_killed_and_of_a_paused_worker_are_checked_and_take_effect_once(cluster):
    workers = cluster.workers
    numbers = [400, 401]
    cluster.start_worker("killed", "--threads", "1")
    handles = cluster.start_gated([400])
    cluster.start_worker("paused", "--threads", "1")
    handles += cluster.start_gated([401])
    workers.kill("killed")
    workers.signal("paused", signal.SIGSTOP)  # its reaper must end the handler
    cluster.start_worker("heir")
    eventually("both run again", lambda: cluster.noted("start", numbers) == [400, 400, 401, 401])
    cluster.open(numbers)
    assert [handle.result(timeout=60) for handle in handles] == [800, 802]

    workers.signal("paused", signal.SIGCONT)
    eventually("a new lease", lambda: len(workers.gateways("paused")) == 2)
    cluster.all_once(numbers)
    assert cluster.noted("check", numbers) == numbers


@pytest.mark.nightly
def test_a_worker_that_cannot_take_part_says_why_and_ends(cluster, tmp_path):
    workers = cluster.workers
    cluster.start_worker("right")
    workers.wait_connected()
    for_mail = worker_environment(cluster.nodes.cluster, token_queues=["mail"])
    cluster.start_worker("token", env={"ONCEKEEPER_TOKEN": "wrong"})
    cluster.start_worker("typo", "--queues", "mial")
    cluster.start_worker("beyond", "--queues", "default", env=for_mail)
    cluster.start_worker("other", app="oncekeeper.chaos.bench.app:app")
    expected = {
        "token": "does not accept ONCEKEEPER_TOKEN",
        "typo": "queues: the application names no queue 'mial', only default, mail",
        "beyond": "queues: the token allows mail, and not 'default'",
        "other": "this cluster runs the application 'remote', and the worker has 'bench'",
    }
    for name, words in expected.items():
        assert workers.ended(name) == 1
        assert words in workers.log_text(name).splitlines()[-1]


@pytest.mark.nightly
def test_a_task_behind_thousands_that_wait_for_its_place_under_a_limit_is_settled(tmp_path):
    """Its node has died, and the next owner of its partition cannot read as far as this task."""
    with remote_cluster(tmp_path, {"partitions": 1}) as cluster:
        client = cluster.nodes.client
        cluster.start_worker("worker")
        cluster.workers.wait_connected()
        client.request("POST", "/v1/queues/default/limits", json={"concurrency": 1})
        first = client.submit("remote.gated", {"number": 1}, queue="other")
        client.submit_many("remote.gated", [{"number": 3}] * 10_000, queue="default", after=[first])
        cluster.start_gated([2])
        cluster.open([1])
        first.result(timeout=60)
        cluster.nodes.kill(owners(1, cluster.nodes.names)[0])
        cluster.open([2])
        eventually("the next task starts", lambda: cluster.noted("start", [3]), 180)
        assert cluster.noted("end", range(4)) == [1, 2]
        assert cluster.noted("check", range(4)) == []
