"""A cluster that stops does not wait for what it will never start."""

from __future__ import annotations

from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from tests.support.real_cluster import RealCluster


@pytest.mark.nightly
def test_handlers_that_wait_for_their_children_do_not_hold_up_a_stop(tmp_path: Path) -> None:
    names = ("rerun", "retried")
    with RealCluster(tmp_path, nodes=1, app="tests.support.stopped_app:app") as cluster:
        cluster.up()
        tasks = [cluster.client.submit(f"stopped.{name}", {"name": name}) for name in names]
        eventually("both run", lambda: all((cluster.home / f"{name} runs").exists() for name in names))
        cluster.processes["n1"].terminate()
        eventually("it stops", lambda: "stopping" in cluster.log_text("n1"))
        (cluster.home / "stops").touch()
        assert cluster.stop() == {"n1": 0}

        cluster.up()
        assert [task.result(60) for task in tasks] == [None, None]
        assert [(cluster.home / f"{name} effects").read_text() for name in names] == ["child\n"] * 2
