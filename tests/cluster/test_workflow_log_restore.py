"""The embedded log is put back under a stopped node, while a run of a workflow is open."""

import shutil
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from tests.support.real_cluster import RealCluster


@pytest.mark.nightly
def test_the_node_notices_an_older_log_at_its_start_and_the_run_repeats_no_step(tmp_path: Path) -> None:
    with RealCluster(tmp_path, nodes=1, app="tests.support.napping_app:app") as cluster:
        log = cluster.cluster.dir / "log"
        notes = cluster.home / "notes"
        cluster.up()
        run = cluster.client.submit("real.nap", {}).id
        eventually("the run has begun", cluster.executed)
        cluster.stop()
        cluster.forget_client()
        shutil.copytree(log, tmp_path / "copy")
        cluster.up()
        eventually("its first step has run", lambda: notes.exists() and cluster.executed() >= 3)
        cluster.stop()
        assert "the task log has gone back" not in cluster.log_text("n1")
        shutil.rmtree(log)
        shutil.copytree(tmp_path / "copy", log)
        cluster.up()
        cluster.cli("workflow", "send", run, "go")
        eventually("the next step is in doubt", lambda: (cluster.status() or {})["tasks"]["suspect"] == 1)
        assert notes.read_text() == "a"
