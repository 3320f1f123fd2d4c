"""What programs and scripts of release 107214b7 pass still has an effect. test_surface.py only shows that it is
accepted."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from oncekeeper import App, current_task
from oncekeeper.chaos.scenarios.catalog import chosen
from oncekeeper.chaos.testing import InMemoryCluster
from oncekeeper.cli.program import run
from oncekeeper.node.system import pool_settings
from tests.unit.node.cluster.test_config import parsed


def test_a_time_to_run_of_0_means_the_handlers_own(oncekeeper_cluster: InMemoryCluster) -> None:
    app = App("first")

    @app.task(name="look", ttr=7)
    def look() -> int:
        return current_task().ttr_ms

    oncekeeper_cluster.use(app)
    assert oncekeeper_cluster.client.submit("first.look", {}, ttr=0).result() == 7000


def test_more_workers_than_a_node_can_have_become_its_most_with_a_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    pools = pool_settings(parsed(cpu_workers=1024, io_workers=1024, io_threads=4096))
    assert (pools.cpu_workers, pools.io_workers, pools.io_threads) == (512, 64, 512)
    assert [text.partition("=")[0] for text in caplog.messages] == ["cpu_workers", "io_workers", "io_threads"]


def test_former_scenarios_lead_to_those_that_have_their_faults() -> None:
    at_steps = ["killed-at-steps"]
    around = ["killed-around-effect"]
    names = "before-claim", "after-claim", "after-settle", "in-effect", "after-effect"
    found = [[each.name for each in chosen(f"killed-{name}")] for name in names]
    assert found == [at_steps, at_steps, at_steps, around, around]


def test_former_groups_of_the_bench_lead_to_the_nearest_ones(capsys: pytest.CaptureFixture[str]) -> None:
    with mock.patch("oncekeeper.chaos.bench.run.run_bench") as bench:
        bench.return_value.document.return_value = {}
        only = ["--only", "submit", "--only", "delays", "--only", "command"]
        assert run(["bench", *only, "--pending", "1000", "--json"]) == 0
    assert bench.call_args.args[1] == {"tasks", "latency"}
    assert "--pending has no effect" in capsys.readouterr().err


def test_chaos_measure_plays_its_kills_and_pauses(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def play(scenario, plan, directory):
        return SimpleNamespace(verdict="right", document=lambda: [scenario.name, plan.seed])

    monkeypatch.setattr("oncekeeper.chaos.cli._play", play)
    monkeypatch.setenv("ONCEKEEPER_TOXIPROXY", sys.executable)  # nothing is played, so any program will do
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    assert run(["chaos", "measure", "--kills", "2", "--pauses", "1", "--json"]) == 0
    runs = json.loads(capsys.readouterr().out)["runs"]
    assert runs == [["leader-killed", 0], ["leader-killed", 1], ["follower-paused", 2]]
