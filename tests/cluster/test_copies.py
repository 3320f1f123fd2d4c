"""Directories that are put back from a copy: nothing in them proves that a task did not run."""

from __future__ import annotations

import shutil
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.dedup.ids import TaskId
from oncekeeper.raft.consensus.reduced import last_entry
from tests.support.real_cluster import RealCluster

pytestmark = pytest.mark.nightly


@pytest.fixture
def cluster(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[RealCluster]:
    with RealCluster(tmp_path, nodes=getattr(request, "param", 3)) as running:
        running.up()
        yield running


def owners(cluster: RealCluster) -> set[str]:
    return {row["owner"] for row in cluster.api().get("/v1/status")["partitions"]}


def test_a_node_put_back_from_a_copy_does_not_say_that_its_tasks_never_started(
    cluster: RealCluster, tmp_path: Path
) -> None:
    cluster.stop("n1")
    home = cluster.cluster.node_dir("n1")
    shutil.copytree(home, tmp_path / "backup")
    cluster.up("n1")
    eventually("n1 owns partitions again", lambda: "n1" in owners(cluster))
    # They go to all partitions.
    ids = [task_id for _ in range(12) for task_id in cluster.submit("careful", wait="after")]
    pid = cluster.processes["n1"].pid
    eventually("n1 has begun some", lambda: pid in cluster.caught_by(ids))
    cluster.kill("n1")
    shutil.rmtree(home)
    shutil.copytree(tmp_path / "backup", home)
    cluster.up("n1")
    assert "is a copy, perhaps an older one" in cluster.log_text("n1")
    for task_id in ids:
        cluster.release(task_id)
    status = cluster.wait_idle()
    assert status["held"] > 0, "what n1 had begun waits for a person"
    assert max(cluster.effects_of(ids)) == 1
    cluster.check(open_suspects=True, troubled=("n1",))


def test_journals_from_a_snapshot_of_the_last_run_do_not_say_that_tasks_never_started(
    cluster: RealCluster,
) -> None:
    """The files keep their times of creation, and the node has not restarted since the snapshot."""
    eventually("n1 owns partitions", lambda: "n1" in owners(cluster))
    files = (each for each in (cluster.cluster.node_dir("n1") / "work").rglob("*") if each.is_file())
    snapshot = {file: file.read_bytes() for file in files}
    ids = [task_id for _ in range(12) for task_id in cluster.submit("careful", wait="after")]
    pid = cluster.processes["n1"].pid
    eventually("n1 has begun some", lambda: pid in cluster.caught_by(ids))
    cluster.kill("n1")
    for file, content in snapshot.items():
        with file.open("r+b") as opened:
            opened.write(content)
    cluster.up("n1")
    for task_id in ids:
        cluster.release(task_id)
    status = cluster.wait_idle()
    assert max(cluster.effects_of(ids)) == 1
    assert status["held"] > 0, "what n1 had begun waits for a person"
    assert "as after a snapshot" in cluster.log_text("n1")
    cluster.check(open_suspects=True, troubled=("n1",))


def roll_back_later(cluster: RealCluster, *nodes: str) -> tuple[list[TaskId], Callable[[], None]]:
    """Takes snapshots of the nodes' Raft stores, and runs tasks until the log knows that the stores have grown.
    Returns the tasks, and a function that kills all nodes and puts the snapshots back."""
    stores = {node: cluster.cluster.node_dir(node) / "raft" for node in nodes}
    cluster.stop()
    for node, store in stores.items():
        shutil.copytree(store, cluster.cluster.dir.parent / f"snapshot-{node}")
    ended = max(last_entry(store, cluster.cluster.cluster_id)[1] for store in stores.values())
    cluster.up()
    ids: list[TaskId] = []
    log = cluster.open_log()

    def have_grown() -> bool:
        ids.extend(cluster.submit("careful"))
        ends = log.generation().stores
        return all(node in ends and ends[node].entry > ended for node in nodes)

    eventually("the log knows of later entries", have_grown)
    cluster.wait_idle()

    def roll_back() -> None:
        for node in cluster.nodes:
            cluster.kill(node)
        for node, store in stores.items():
            shutil.rmtree(store)
            shutil.copytree(cluster.cluster.dir.parent / f"snapshot-{node}", store)

    return ids, roll_back


def start_in_vain(cluster: RealCluster) -> None:
    """Starts n1 and n3, and returns when they are connected, and n3 has found no leader for a while."""
    known = len(cluster.log_text("n3"))
    cluster.start("n1", "n3")
    eventually("n3 waits in vain", lambda: "that it cannot reach: n2." in cluster.log_text("n3")[known:])


def test_a_node_that_was_rolled_back_forms_no_majority_until_both_others_have_taught_it(
    cluster: RealCluster,
) -> None:
    ids, roll_back = roll_back_later(cluster, "n1")
    roll_back()
    start_in_vain(cluster)
    assert "the node has no vote until" in cluster.log_text("n1")
    cluster.up("n2")
    eventually("n1 votes again", lambda: "has its vote again" in cluster.log_text("n1"))
    cluster.kill("n2")
    ids += cluster.submit("once")
    eventually("n1 and n3 are a majority", lambda: cluster.effects_of(ids[-1:]) == [1])
    cluster.up("n2")
    cluster.wait_idle()
    assert cluster.effects_of(ids) == [1] * len(ids)
    cluster.check(troubled=("n1",))


def test_a_node_from_a_snapshot_before_its_first_start_forms_no_majority(tmp_path: Path) -> None:
    with RealCluster(tmp_path, nodes=3) as cluster:
        home = cluster.cluster.node_dir("n1")
        shutil.copytree(home, tmp_path / "unused")
        cluster.up()
        ids, _ = roll_back_later(cluster, "n1")
        cluster.stop()
        shutil.rmtree(home)
        shutil.copytree(tmp_path / "unused", home)
        start_in_vain(cluster)
        cluster.up("n2")
        ids += cluster.submit("once")
        cluster.wait_idle()
        assert cluster.effects_of(ids) == [1] * len(ids)


def test_nodes_that_were_all_rolled_back_ask_for_a_recovery_and_keep_their_ledgers_for_it(
    cluster: RealCluster,
) -> None:
    cluster.cli("queue", "pause", "kept")
    ids, roll_back = roll_back_later(cluster, *cluster.nodes)
    roll_back()
    cluster.start()
    codes: dict[str, int] = {}
    while cluster.processes:
        codes |= cluster.ended()
    assert codes == dict.fromkeys(cluster.nodes, 2)
    assert all("run `oncekeeper cluster recover`" in cluster.log_text(node) for node in cluster.nodes)
    cluster.cli("cluster", "restored")
    cluster.up()
    ids += cluster.submit("once")
    cluster.wait_idle()
    assert cluster.effects_of(ids) == [1] * len(ids)
    assert [each["queue"] for each in cluster.api().get("/v1/queues")["queues"] if each["paused"]] == ["kept"]


def test_a_backup_of_a_busy_cluster_begins_a_new_life(cluster: RealCluster, tmp_path: Path) -> None:
    """The backup chapter of docs/operate/backup.md."""
    data = cluster.cluster.dir
    backup = tmp_path / "backup"
    before = cluster.submit("once", count=200)
    cluster.wait_idle()
    (running,) = cluster.submit("careful", wait="after")
    eventually("the task has taken effect, and runs on", lambda: cluster.effects_of([running]) == [1])
    ended = threading.Event()
    meanwhile: list[TaskId] = []

    def submit() -> None:
        while not ended.wait(0.02):
            meanwhile.extend(cluster.submit("once", count=10))

    load = threading.Thread(target=submit)
    load.start()
    eventually("tasks run", lambda: len(cluster.sink.read()) > 300)
    cluster.cli("backup", "create", str(backup))
    ended.set()
    load.join()
    cluster.release(running)
    cluster.wait_idle()
    cluster.stop()
    cluster.cli("backup", "verify", str(backup))
    secret = (backup / "secret").read_text()
    (backup / "secret").write_text(secret.swapcase())
    told = cluster.cli("backup", "restore", str(backup), "--dir", str(tmp_path / "none"), expect=1)
    assert "secret: has changed since the backup was made" in told["error"]
    assert not (tmp_path / "none").exists()
    (backup / "secret").write_text(secret)

    data.rename(tmp_path / "old")
    cluster.cli("backup", "restore", str(backup))
    cluster.up()
    cluster.forget_client()
    new = cluster.submit("once", count=200)
    assert cluster.wait_idle()["held"] == 1, "nobody knows what became of the running task"
    assert set(cluster.effects_of([*before, *meanwhile, *new, running])) == {1}
    assert not set(new) & {*before, *meanwhile}
