"""Remote workers and nodes that are silent for longer than their lease, while their tasks run on."""

import json
import signal
from uuid import uuid4

import pytest

from oncekeeper.chaos.harness.node_processes import NodeProcesses
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.cli.program import run
from oncekeeper.errors import ClusterUnreachable
from oncekeeper.node.cluster.directory import create
from tests.support.remote_cluster import remote_cluster

pytestmark = pytest.mark.nightly


def absent(nodes, node="n1"):
    def found():
        return (nodes.ask(node, "/v1/status", 20) or {}).get("absent")

    return eventually("somebody is absent", found)[0]


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    times = {"worker_lease_ms": 6_000, "grace_ms": 1_000, "grace_ms_max": 600_000}
    with remote_cluster(tmp_path_factory.mktemp("absent"), nodes=1, **times) as made:
        yield made


def test_a_worker_that_is_back_after_a_grace_finishes_its_hold_task_and_testifies_of_the_other(shared):
    shared.start_worker("sleeper")
    shared.start_gated([1], "unchecked")
    shared.start_gated([2])
    shared.workers.signal("sleeper", signal.SIGSTOP)
    try:
        shared.open([2])
        eventually("the shorter grace is over", lambda: shared.task(2)["state"] == "suspect")
        assert (absent(shared.nodes)["tasks"], shared.task(1)["state"]) == (1, "running")
        story = shared.nodes.ask("n1", f"/v1/tasks/{shared.handles[1].id}/why", 20)["story"]
        assert "and may still run it. The task will be in doubt in 10" in str(story)
    finally:
        shared.workers.signal("sleeper", signal.SIGCONT)
    eventually("it is executed", lambda: shared.task(2)["state"] == "executed")
    shared.open([1])
    shared.all_once([1, 2])
    assert (shared.noted("start", [1, 2]), shared.doubted([1, 2])) == ([1, 2], [2])
    assert shared.workers.stop("sleeper") == [0]


def test_a_person_ends_the_wait_for_a_dead_worker(shared, capsys):
    def command(*words):
        return run([*words, "--cluster", str(shared.nodes.cluster.dir)])

    shared.start_worker("dead")
    shared.start_gated([3], "unchecked")
    assert command("node", "lost", "n1") == 1
    assert "is no node or remote worker that is out of reach" in capsys.readouterr().err
    shared.workers.kill("dead")
    assert command("node", "lost", absent(shared.nodes)["name"]) == 0
    assert "1 task is in doubt now" in capsys.readouterr().out
    ruling = {"ids": [shared.handles[3].id], "verdict": "not_executed"}
    shared.nodes.client.request("POST", "/v1/suspects/rule", json=ruling)
    shared.open([3])
    shared.start_worker("next")
    shared.all_once([3])


def test_a_task_that_is_cancelled_while_its_node_is_absent_stops_when_the_node_is_back(tmp_path):
    with remote_cluster(tmp_path, coordinate_only=False, grace_ms=600_000, grace_ms_max=600_000) as cluster:
        cluster.start_gated([1])
        holder = next(each["node"] for each in cluster.nodes.status()["nodes"] if each["running"])
        other = min(set(cluster.nodes.names) - {holder})
        cluster.nodes.signal(holder, signal.SIGSTOP)
        try:
            assert absent(cluster.nodes, other)["name"] == holder
            with pytest.raises(ClusterUnreachable, match="may not be stopped yet"):
                cluster.handles[1].cancel(running=True)
        finally:
            cluster.nodes.signal(holder, signal.SIGCONT)
        eventually("it is cancelled", lambda: cluster.task(1)["state"] == "cancelled")
        assert (cluster.effects([1]), cluster.overlaps()) == ({1: []}, [])


def test_another_node_takes_the_answer_for_a_task_that_was_pulled_from_an_absent_one(tmp_path):
    (tmp_path / "far.py").write_text(
        "from oncekeeper import App\napp = App('far')\n@app.task(kind='pulled', ttr='10m')\ndef job(): ...\n"
    )
    with NodeProcesses(create(tmp_path / "data", nodes=3, app="far:app", app_dir=tmp_path)) as nodes:
        for node in nodes.names:
            nodes.start_node(node)
        nodes.wait_up()
        handle = nodes.client.submit("far.job", {})

        def post(node, path, body):
            return nodes._ask(node, "POST", path, json.dumps(body).encode(), 20)[1]

        def pull():
            body = {"handlers": ["far.job"], "request": str(uuid4()), "wait_ms": 100}
            return [(node, task) for node in nodes.names for task in post(node, "/v1/pull", body)["tasks"]]

        ((holder, task),) = eventually("a node gives it out", pull)
        other = min(set(nodes.names) - {holder})
        nodes.signal(holder, signal.SIGSTOP)
        try:
            absent(nodes, other)
            answer = {"task": handle.id, "fence": task["fence"], "ended": "done"}
            said = post(other, "/v1/pull/answers", {"answers": [answer]})
        finally:
            nodes.signal(holder, signal.SIGCONT)
        assert said["late"] == [{"task": handle.id, "outcome": "ruled"}]
        nodes.wait_up()
        assert (nodes.wait_idle()["tasks"]["executed"], pull()) == (1, [])
