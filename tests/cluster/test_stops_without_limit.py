"""What becomes of tasks without a time limit when their node is restarted or stopped."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from oncekeeper import Client
from oncekeeper.chaos.harness.waiting import eventually
from tests.support.cli_shop import command, oncekeeper
from tests.support.places import cluster_up
from tests.support.recorder import lines, write_module

APP = """
from oncekeeper import App
from recorder import record, wait_for_file

app = App("long", ttr="none", retries=0)


@app.task
def export(name: str) -> None:
    record("effects", name)
    wait_for_file(name)
"""


@pytest.mark.nightly
@pytest.mark.parametrize("how", ["restart", "down"])
def test_a_node_that_stops_waits_for_them_and_leaves_the_rest_in_doubt(tmp_path: Path, how: str) -> None:
    write_module(tmp_path, "long", APP)
    data, names = tmp_path / "oncekeeper-data", ["cancelled", "endless", "ending"]
    with cluster_up(tmp_path, "long:app", drain_ms_max=10_000), Client(str(data)) as client:
        handles = [client.submit("long.export", {"name": name}) for name in names]
        eventually("all run", lambda: len(lines(tmp_path / "effects")) == 3)
        with subprocess.Popen(command("cluster", how), cwd=tmp_path) as stopping:
            eventually("it drains", lambda: not oncekeeper(tmp_path, "nodes")["nodes"][0]["takes_work"])
            (tmp_path / "ending").touch()
            handles[0].cancel(running=True)
        assert stopping.returncode == 0
        if how == "down":
            oncekeeper(tmp_path, "cluster", "up", "--detach")
        wanted = ["suspect", "suspect", "executed"]
        eventually("all have ended", lambda: [handle.status() for handle in handles] == wanted)
        stories = [str(oncekeeper(tmp_path, "why", handle.id)["story"]) for handle in handles]
        assert "stopped while it ran" in stories[0]
        assert "the node stopped" in stories[1]
    assert sorted(lines(tmp_path / "effects")) == sorted(names)
