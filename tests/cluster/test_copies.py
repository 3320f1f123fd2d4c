"""Directories that are put back from a copy: nothing in them proves that a task did not run."""

from __future__ import annotations

import shutil
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.dedup.ids import TaskId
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
