"""What becomes of tasks on real nodes when a neighbour crashes, a node dies, or the application changes."""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from uuid import uuid4

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.dedup.ids import TaskId
from tests.support.real_cluster import RealCluster
from tests.support.recorder import lines

pytestmark = pytest.mark.nightly

APP = "tests.support.losses_app:app"


def cluster_of(folder: Path, nodes: int) -> RealCluster:
    return RealCluster(folder, nodes=nodes, app=APP)


def send(cluster: RealCluster, handler: str, name: str, **more: str) -> TaskId:
    (task_id,) = cluster.client.send(f"losses.{handler}", [json.dumps({"name": name, **more}).encode()])
    return task_id


def noted(cluster: RealCluster, what: str) -> Counter[str]:
    return Counter(lines(cluster.home / what))


def reaches(cluster: RealCluster, task_id: TaskId, *states: str) -> str:
    return eventually(f"{task_id} is {states}", lambda: (now := cluster.state(task_id)) in states and now)


def test_a_task_that_kills_its_process_harms_its_neighbours_only_once(tmp_path: Path) -> None:
    with cluster_of(tmp_path, 1) as cluster:
        cluster.up()
        rerun = send(cluster, "rerun", "rerun")
        held = send(cluster, "hold", "held")
        eventually("both run", lambda: len(noted(cluster, "starts")) == 2)
        poison = send(cluster, "poison", "poison")
        eventually("a person is asked", lambda: (cluster.status() or {}).get("held"))
        cluster.cli("suspect", "rule", str(held), "--not-executed", "--reason", "it was not done")
        later = send(cluster, "hold", "later")
        wanted = Counter(rerun=2, held=2, later=1)
        eventually("all run", lambda: noted(cluster, "starts") >= wanted)
        crashes = noted(cluster, "starts")["poison"]
        eventually("more crashes", lambda: noted(cluster, "starts")["poison"] >= crashes + 2)
        (cluster.home / "go").touch()
        ends = [reaches(cluster, each, "executed", "dead", "suspect") for each in (rerun, held, later)]
        assert ends == ["executed"] * 3
        assert noted(cluster, "done") == Counter(rerun=1, held=1, later=1)
        assert cluster.state(poison) != "executed"


def test_a_stopped_task_with_skip_is_cancelled(tmp_path: Path) -> None:
    with cluster_of(tmp_path, 1) as cluster:
        cluster.up()
        task_id = send(cluster, "skip", "skip")
        eventually("it runs", lambda: noted(cluster, "starts"))
        cluster.cli("task", "cancel", str(task_id), "--running")
        assert reaches(cluster, task_id, "cancelled", "executed") == "cancelled"
        assert (noted(cluster, "starts"), noted(cluster, "done")) == (Counter(skip=1), Counter())


@pytest.mark.parametrize("handler", ["give_up", "fail"])
def test_a_last_failure_stays_the_last_if_the_node_dies_before_it_settles(
    tmp_path: Path, handler: str
) -> None:
    with cluster_of(tmp_path, 1) as cluster:
        cluster.up(crash_at="before_settle")
        task_id = send(cluster, handler, handler)
        cluster.died()
        cluster.up()
        reaches(cluster, task_id, "dead")
        assert noted(cluster, "starts") == {handler: 1}


def test_old_nodes_leave_tasks_with_new_arguments_to_new_nodes(tmp_path: Path) -> None:
    with cluster_of(tmp_path, 3) as cluster:
        cluster.start("n1", env={"LOSSES_NEW": "1"})
        cluster.up("n2", "n3")
        names = [f"m{number}" for number in range(36)]
        for name in names:
            send(cluster, "mail", name, language="de")
        nowhere = send(cluster, "mail", "nowhere", colour="red")
        eventually("the old nodes say why", lambda: "with other arguments" in cluster.log_text("n2"), 30)
        for node in ("n2", "n3"):
            cluster.stop(node)
            cluster.up(node, env={"LOSSES_NEW": "1"})
        assert cluster.wait_idle()["tasks"]["dead"] == 1
        assert (noted(cluster, "done"), cluster.state(nowhere)) == (Counter(names), "dead")


def pull(cluster: RealCluster, handler: str) -> tuple[str, dict[str, object]] | None:
    """Asks each live node once."""
    for node in cluster.processes:
        asked = {"handlers": [f"losses.{handler}"], "request": str(uuid4()), "wait_ms": 300}
        for task in cluster.api(node).post("/v1/pull", asked)["tasks"]:
            return node, {"task": task["task"], "fence": task["fence"]}
    return None


@pytest.fixture(scope="module")
def three_nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealCluster]:
    settings = {"drain_ms_max": 500}
    with RealCluster(tmp_path_factory.mktemp("losses"), app=APP, settings=settings) as cluster:
        yield cluster


@pytest.mark.parametrize(
    ("handler", "end"), [("pulled", "kill"), ("pulled_briefly", "kill"), ("pulled", "stop")]
)
def test_a_program_keeps_its_task_for_its_time_without_its_node(
    three_nodes: RealCluster, handler: str, end: str
) -> None:
    cluster = three_nodes
    for ended in set(cluster.nodes) - set(cluster.running()):
        cluster.start(ended)
    cluster.wait_up()
    task_id = send(cluster, handler, "a")
    node, task = eventually("a program gets it", lambda: pull(cluster, handler))
    if handler == "pulled_briefly":
        assert cluster.api(node).post("/v1/pull/extend", {**task, "ttr_ms": 600_000})["extended"]
    getattr(cluster, end)(node)
    eventually("the others notice", lambda: cluster.status() and cluster.state(task_id) != "running")
    until = time.monotonic() + 5  # longer than the wait for testimony, and than the time to run of 2 s
    while time.monotonic() < until:
        assert pull(cluster, handler) is None
    late = cluster.api().post("/v1/pull/answers", {"answers": [{**task, "ended": "done"}]})["late"]
    assert ([each["outcome"] for each in late], cluster.state(task_id)) == (["ruled"], "executed")
