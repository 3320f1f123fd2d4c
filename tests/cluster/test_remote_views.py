"""What people see of remote workers, and how they steer their tasks. The tests share a cluster, which has never had
a worker when the first one begins."""

import os
import re
import signal
from datetime import datetime
from unittest.mock import patch

import pytest

from oncekeeper import Client
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.harness.worker_processes import worker_environment
from oncekeeper.errors import ClusterUnreachable, InvalidTask
from tests.support.cli_shop import ask_nodes
from tests.support.remote_cluster import remote_cluster

NEXT = "tests.support.remote_app_next:app"
NO_WORKER = "Tasks wait, and no remote worker can take them"


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    folder = tmp_path_factory.mktemp("views")
    with remote_cluster(folder, worker_lease_ms=10_000, stall_ms=1_000) as made:
        yield made


@pytest.fixture
def cluster(shared):
    yield shared
    shared.stop_workers()
    eventually("they have left the list", lambda: not listed(shared))


def refusal(cluster, *arguments):
    code, out, error = ask_nodes(*arguments, "--cluster", str(cluster.nodes.cluster.dir))
    assert code
    return out + error


def get(cluster, path, node=""):
    if not node:
        return cluster.nodes.client.request("GET", path)
    return eventually(f"{node} answers", lambda: cluster.nodes.ask(node, path))


def listed(cluster):
    return get(cluster, "/v1/workers")["workers"]


def needs(cluster):
    return {need["title"]: need["detail"] for need in get(cluster, "/v1/attention")["needs"]}


def wait_need(cluster, title, words):
    eventually(f"{title}: {words}", lambda: words in needs(cluster).get(title, ""))


def said(cluster, handle):
    return " ".join(get(cluster, f"/v1/tasks/{handle.id}")["summary"])


def by_address(cluster, **options):
    with patch.dict(os.environ, worker_environment(cluster.nodes.cluster)):
        return Client(**options)


@pytest.mark.nightly
def test_tasks_wait_in_plain_sight_until_a_worker_has_their_handler_and_a_typo_is_refused(cluster):
    assert "no remote worker has ever connected" in refusal(cluster, "submit", "remote.fresh")
    with by_address(cluster, timeout_s=1) as hasty, pytest.raises(ClusterUnreachable):
        hasty.queue_of("remote.fresh")
    with by_address(cluster) as client:
        task = client.submit("remote.fresh", {"number": 1}, queue="fresh")
        assert "No remote worker has ever connected" in said(cluster, task)
        wait_need(cluster, NO_WORKER, "No remote worker has ever connected")

        cluster.start_worker("old", "--threads", "1", "--cpu-workers", "1")
        wait_need(cluster, NO_WORKER, "No remote worker has declared the handler 'remote.fresh'")
        assert "Did you mean remote.short?" in refusal(cluster, "submit", "remote.shrot")
        with pytest.raises(InvalidTask, match=r"Did you mean remote\.short"):
            client.submit("remote.shrot", {})
        schedule = "schedule", "put", "daily", "--handler=remote.fresh", "--every=24h", "--queue=fresh"
        assert "is not registered" in refusal(cluster, *schedule)
        cluster.nodes.cli(*schedule, "--new")
        cluster.nodes.cli("schedule", "delete", "daily")

        cluster.start_worker("new", "--threads", "3", "--queues", "fresh", app=NEXT)
        assert task.result(timeout=60) == 2
    eventually("nothing is stuck", lambda: NO_WORKER not in needs(cluster))
    eventually("both have slots", lambda: [row["slots"] > 0 for row in listed(cluster)] == [True, True])
    new, old = listed(cluster)
    assert [(row["queues"], row["state"], row["gateway"]) for row in (new, old)] == [
        (["fresh"], "working", cluster.workers.gateways("new")[-1]),
        ([], "working", cluster.workers.gateways("old")[-1]),
    ]
    assert [row["slots"] - row["async_slots"] for row in (new, old)] == [3, 2]
    assert old["code"] != new["code"]
    versions = cluster.nodes.cli("status")["remote_workers"]["versions"]
    assert [(each["code"], each["workers"]) for each in versions] == [(new["code"], 1), (old["code"], 1)]
    snapshots = [get(cluster, "/v1/snapshot", node) for node in cluster.nodes.names]
    series = [each for one in snapshots for each in one.get("metrics", one)["remote_workers"]]
    assert sorted((each["code"], each["value"]) for each in series) == sorted(
        [(new["code"], 1), (old["code"], 1)]
    )
    assert "only coordinate" in refusal(cluster, "deploy", "--list")


@pytest.mark.nightly
def test_every_node_shows_a_running_task_with_its_worker_and_can_stop_it(cluster):
    cluster.start_worker("only", "--threads", "1", app=NEXT, nodes=["n1"])
    client = cluster.nodes.client
    first = client.submit("remote.talks", {"number": 1}, queue="fresh")
    eventually("its progress", lambda: "Its progress is 1 of 2" in said(cluster, first))
    (worker,) = listed(cluster)
    eventually("its line", lambda: get(cluster, f"/v1/tasks/{first.id}/logs")["attempts"])
    for node in cluster.nodes.names:
        task = get(cluster, f"/v1/tasks/{first.id}", node)
        assert f"is running on worker {worker['name']}. Its progress" in " ".join(task["summary"])
        (logs,) = get(cluster, f"/v1/tasks/{first.id}/logs", node)["attempts"]
        assert (logs["node"], [line["text"] for line in logs["lines"]]) == (worker["name"], ["at gate 1"])
    assert (worker["running"], cluster.nodes.cli("status")["tasks"]["running"]) == (1, 1)

    cluster.workers.signal("only", signal.SIGTERM)
    eventually("it drains", lambda: listed(cluster)[0]["state"] == "draining")
    behind = client.submit("remote.fresh", {"number": 1}, queue="fresh")
    eventually("it is said", lambda: "All remote workers for it are stopping" in said(cluster, behind))
    cluster.nodes.cli("task", "cancel", behind.id)
    cluster.nodes.cli("task", "cancel", first.id, "--running")
    assert cluster.workers.ended("only") == 0
    eventually("cancelled", lambda: get(cluster, f"/v1/tasks/{first.id}")["state"] == "cancelled")
    story = " ".join(get(cluster, f"/v1/tasks/{first.id}/why")["story"])
    assert f"Worker {worker['name']} claimed it" in story
    assert not re.search(r"[Nn]ode \S+/", story)


@pytest.mark.nightly
def test_a_task_that_hangs_is_reported_once_and_those_behind_it_are_not(cluster):
    cluster.start_worker("only", "--threads", "1", app=NEXT)
    client = cluster.nodes.client
    cluster.open([10])
    client.submit("remote.talks", {"number": 10}, queue="fresh").result(timeout=60)
    hangs = client.submit("remote.talks", {"number": 11}, queue="fresh")
    eventually("it runs", lambda: "progress" in said(cluster, hangs))
    behind = [client.submit("remote.fresh", {"number": n}, queue="fresh", key=f"b{n}") for n in range(9)]

    def stuck():
        return [
            (each["cause"], each["tasks"], each["for_ms"] > 3000)
            for each in cluster.nodes.cli("status")["stuck"]
        ]

    eventually("only it is stuck", lambda: stuck() == [("lengthy", 1, True)])
    cluster.open([11])
    assert [each.result(timeout=60) for each in behind] == [*range(1, 10)]

    client.submit_many("remote.late", [{"number": n} for n in range(3)], queue="fresh")
    wait_need(cluster, "Tasks are stopped at their time limit again and again", "remote.late 3 times")


@pytest.mark.nightly
def test_a_task_that_blocks_the_others_of_its_process_is_named_with_its_worker(cluster):
    cluster.start_worker("only", app=NEXT)
    submit = cluster.nodes.client.submit
    tasks = [submit("remote.blocks", {"number": n}, queue="fresh", key=f"blocks {n}") for n in (31, 33)]
    eventually("both run", lambda: all("progress" in said(cluster, each) for each in tasks))
    cluster.open([30])
    (worker,) = listed(cluster)
    title = "A task holds up the others in its worker process"
    wait_need(cluster, title, f"of worker {worker['name']} stands still")
    wait_need(cluster, title, "At least 2 tasks")
    cluster.open([31, 32, 33])
    assert [each.result(timeout=60) for each in tasks] == [None, None]
    eventually("it is over", lambda: title not in needs(cluster))


@pytest.mark.nightly
def test_a_task_stays_visible_while_its_node_and_then_its_worker_are_lost(cluster):
    nodes = cluster.nodes
    cluster.start_worker("lost")
    (task,) = cluster.start_gated([20])
    eventually("its progress", lambda: "progress" in said(cluster, task))
    before = get(cluster, f"/v1/tasks/{task.id}")["running"]
    (follower,) = [row["node"] for row in get(cluster, "/v1/nodes")["nodes"] if row["running"]]
    other = next(node for node in nodes.names if node != follower)
    nodes.kill(follower)
    assert get(cluster, "/v1/status", other)["tasks"]["running"] == 1
    eventually(
        "adopted", lambda: any(row.get("running") for row in get(cluster, "/v1/nodes", other)["nodes"])
    )
    eventually("its progress", lambda: "progress" in said(cluster, task))
    after = get(cluster, f"/v1/tasks/{task.id}", other)["running"]
    moved = datetime.fromisoformat(after["claimed"]) - datetime.fromisoformat(before["claimed"])
    assert (after["node"], abs(moved.total_seconds()) < 2) == (before["node"], True)
    nodes.start_node(follower)
    nodes.wait_up()

    cluster.workers.kill("lost")
    eventually("out of reach", lambda: [row["state"] for row in listed(cluster)] == ["out of reach"])
    assert "That worker is out of reach" in said(cluster, task)
    wait_need(
        cluster, "Tasks are in doubt, and no remote worker can ask their check", "No remote worker is conn"
    )
    (suspect,) = cluster.nodes.cli("suspect", "list")["suspects"]
    assert suspect["doubt"].startswith(f"worker {before['node']} was lost")
    assert (suspect["lacks_worker"], listed(cluster)) == ("No remote worker is connected", [])
    assert "nobody can ask its check" in said(cluster, task)

    cluster.open([20])
    cluster.start_worker("heir")
    assert task.result(timeout=60) == 40
    assert cluster.effects([20]) == {20: ["heir"]}
