"""Remote workers on real nodes that have no application: they come, go, and outlive nodes."""

import re
import signal

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.harness.worker_processes import worker_environment
from tests.support.remote_cluster import remote_cluster


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with remote_cluster(tmp_path_factory.mktemp("remote"), worker_lease_ms=10_000) as made:
        yield made


@pytest.fixture
def cluster(shared):
    yield shared
    assert set(shared.workers.stop(*shared.workers.processes)) <= {0}


def stories(cluster, handles):
    """Returns for each task how its attempts ended, and whether it was ever in doubt."""
    found = [cluster.nodes.client.request("GET", f"/v1/tasks/{handle.id}") for handle in handles]
    return [([each["ending"] for each in task["attempts"]], bool(task["events"])) for task in found]


def test_one_worker_runs_the_tasks_of_all_nodes_and_only_of_its_queues(cluster):
    numbers = range(100, 160)
    cluster.workers.start("default", "--queues", "default", "--threads", "1", nodes=["n1"])
    cluster.workers.wait_connected()
    mail = cluster.submit("mail", 99)
    handles = cluster.nodes.client.submit_many("remote.quick", [{"number": number} for number in numbers])
    handles = [
        *handles,
        *(cluster.nodes.client.submit("remote.quick", {"number": n}, key=str(n)) for n in range(12)),
    ]
    assert [handle.result(timeout=60) for handle in handles] == [2 * n for n in (*numbers, *range(12))]
    assert cluster.noted("effects", range(200)) == [*range(12), *numbers]

    cluster.workers.start("mail", "--queues", "mail")
    mail.result(timeout=60)
    assert cluster.noted("effects", [99]) == [99]


def test_running_tasks_outlive_the_nodes_that_gave_them_out_and_are_never_in_doubt(cluster):
    numbers, nodes, workers = range(200, 212), cluster.nodes, cluster.workers
    workers.start("survivor")
    handles = [nodes.client.submit("remote.gated", {"number": n}, key=f"g{n}") for n in numbers]
    eventually("all have started", lambda: cluster.noted("starts", numbers) == list(numbers))

    killed = workers.gateways("survivor")[-1]
    nodes.kill(killed)
    cluster.open(numbers[:6])  # some end while nobody follows them
    eventually("another gateway", lambda: workers.gateways("survivor")[-1] != killed)
    nodes.start_node(killed)
    nodes.wait_up()
    stopped = workers.gateways("survivor")[-1]
    assert nodes.stop(stopped) == {stopped: 0}
    nodes.start_node(stopped)
    nodes.wait_up()
    cluster.open(numbers)

    assert [handle.result(timeout=60) for handle in handles] == [2 * number for number in numbers]
    assert [cluster.noted(name, numbers) for name in ("starts", "effects", "checks")] == [
        [*numbers],
        [*numbers],
        [],
    ]
    assert stories(cluster, handles) == [(["done"], False)] * 12


@pytest.mark.nightly
def test_sigterm_lets_running_tasks_finish_and_leaves_the_others_to_the_next_worker(cluster):
    cluster.workers.start("old", "--threads", "2")
    running = cluster.start_gated([300, 301])
    cluster.workers.signal("old", signal.SIGTERM)
    eventually("it stops", lambda: "stopping" in cluster.workers.log_text("old"))
    waiting = cluster.submit("gated", 302)
    cluster.open([300, 301, 302])
    assert cluster.workers.ended("old") == 0
    assert cluster.noted("effects", range(300, 303)) == [300, 301]

    cluster.workers.start("new")
    assert waiting.result(timeout=60) == 604
    assert (
        cluster.noted("starts", range(300, 303))
        == cluster.noted("effects", range(300, 303))
        == [300, 301, 302]
    )
    assert stories(cluster, [*running, waiting]) == [(["done"], False)] * 3


@pytest.mark.nightly
def test_tasks_that_a_stopping_worker_kills_blame_no_node_and_take_effect_once(cluster):
    workers, numbers = cluster.workers, [350, 351]
    workers.start("hurried", "--threads", "1", "--drain", "0.1s")
    handles = cluster.start_gated([350])
    workers.start("interrupted", "--threads", "1")
    handles += cluster.start_gated([351])
    workers.signal("interrupted", signal.SIGINT)
    eventually("it stops", lambda: "another Ctrl-C kills them" in workers.log_text("interrupted"))
    workers.signal("interrupted", signal.SIGINT)
    assert workers.ended("interrupted") == 0
    assert workers.stop("hurried") == [0]
    for name, why in (("hurried", "stopped"), ("interrupted", "was interrupted while it stopped")):
        text = workers.log_text(name)
        assert re.search(rf"worker process \d+ ended .*: the remote worker {why}; tasks in doubt: 1", text)
        assert "this worker has stopped" in text

    cluster.open(numbers)
    workers.start("next")
    assert [handle.result(timeout=60) for handle in handles] == [700, 702]
    assert cluster.noted("effects", numbers) == numbers


def test_the_tasks_of_a_killed_and_of_a_paused_worker_are_checked_and_take_effect_once(cluster):
    workers, numbers = cluster.workers, [400, 401]
    workers.start("killed", "--threads", "1")
    handles = cluster.start_gated([400])
    workers.start("paused", "--threads", "1")
    handles += cluster.start_gated([401])
    workers.kill("killed")
    workers.signal("paused", signal.SIGSTOP)  # its reaper must end the handler
    workers.start("heir")
    eventually("both run again", lambda: cluster.noted("starts", numbers) == [400, 400, 401, 401])
    cluster.open(numbers)
    assert [handle.result(timeout=60) for handle in handles] == [800, 802]

    workers.signal("paused", signal.SIGCONT)
    eventually("a new lease", lambda: len(workers.gateways("paused")) == 2)
    assert cluster.noted("effects", numbers) == cluster.noted("checks", numbers) == numbers


@pytest.mark.nightly
def test_a_worker_that_cannot_take_part_says_why_and_ends(cluster, tmp_path):
    workers = cluster.workers
    workers.start("right")
    workers.wait_connected()
    for_mail = worker_environment(cluster.nodes.cluster, token_queues=["mail"])
    workers.start("token", env={"ONCEKEEPER_TOKEN": "wrong"})
    workers.start("typo", "--queues", "mial")
    workers.start("beyond", "--queues", "default", env=for_mail)
    workers.start("other", app="oncekeeper.chaos.bench.app:app")
    expected = {
        "token": "does not accept ONCEKEEPER_TOKEN",
        "typo": "queues: the application names no queue 'mial', only default, mail",
        "beyond": "queues: the token allows mail, and not 'default'",
        "other": "this cluster runs the application 'remote', and the worker has 'bench'",
    }
    for name, words in expected.items():
        assert workers.ended(name) == 1
        assert words in workers.log_text(name).splitlines()[-1]
