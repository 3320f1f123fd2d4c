"""A step that a worker has got, and not started, stays unstarted after its run's cancel."""

import pytest

from oncekeeper import RunCancelled
from oncekeeper.chaos.harness.waiting import eventually
from tests.support.places import cluster_up, imported_app

APP = """
import time
from pathlib import Path

from oncekeeper import App

HERE = Path(__file__).parent
app = App("boxes")


@app.task(on_doubt="rerun", kind="cpu")
def pack(box: int) -> None:
    if box >= 0:
        (HERE / f"box-{box}").touch()
        while not (HERE / "go").exists():
            time.sleep(0.01)


@app.task
def ping() -> None: ...


@app.workflow
def pack_all() -> None:
    for boxes in ([-1] * 60, range(30)):  # the first ones are quick, so that the others are claimed ahead
        for step in [*map(pack.submit, boxes)]:
            step.result()
"""

PATIENT = """
from oncekeeper.worker import held_up

held_up.BEHIND_SLOW_MS = 600_000
"""
"""Otherwise the worker soon gives the steps back because they wait behind a slow one, also without a cancel."""


@pytest.mark.nightly
def test_a_remote_worker_starts_no_step_that_it_has_got_before_the_cancel(tmp_path, monkeypatch):
    (start := tmp_path / "start").mkdir()
    (start / "sitecustomize.py").write_text(PATIENT)
    monkeypatch.setenv("PYTHONPATH", str(start), prepend=":")
    with (
        imported_app(tmp_path, "boxes", APP) as boxes,
        cluster_up(tmp_path, "boxes:app", "--nodes", "1", workers=1),
    ):
        run = boxes.pack_all.submit()
        eventually("a step runs", lambda: [*tmp_path.glob("box-*")])
        eventually(
            "further steps are claimed",
            lambda: [row["state"] for row in run.info()["timeline"]].count("running") > 1,
        )
        run.cancel()
        boxes.ping.submit().result(60)  # the worker gets its messages in order
        (tmp_path / "go").touch()
        with pytest.raises(RunCancelled):
            run.result(60)
        assert len([*tmp_path.glob("box-*")]) == 1
