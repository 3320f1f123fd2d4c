"""Nodes run on conda-forge's Python, which lacks some functions of ``os``, as a user without a name."""

from __future__ import annotations

import json
import os
import pwd
import shutil
import signal
import subprocess
import tempfile
from collections import Counter
from collections.abc import Iterator
from importlib.metadata import version
from pathlib import Path
from typing import Any

import psutil
import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.node.cluster.free_ports import PORTS_VARIABLE
from tests.support.programs import ROOT, run_program, tool

APP = """
import os, time
from oncekeeper import App

app = App("stamps")


def note(text):
    with open("effects", "a") as file:
        file.write(f"{text}\\n")


@app.task
def stamp(number: int) -> None:
    note(number)


@app.task(kind="cpu")
def compute(number: int) -> None:
    note(number)


@app.task(ttr=1, isolate=True)
def hang() -> None:
    note("hang")
    time.sleep(600)
"""


class Nameless:
    """A user whom /etc/passwd does not know, with a folder that has this package and an application."""

    def __init__(self, folder: Path, python: str) -> None:
        self.folder = folder
        self._python = python
        self._id = next(n for n in range(54_321, 60_000) if n not in {each.pw_uid for each in pwd.getpwall()})
        shutil.copytree(
            ROOT / "oncekeeper",
            folder / "lib" / "oncekeeper",
            ignore=shutil.ignore_patterns("web", "__pycache__"),
        )
        (about := folder / "lib" / "oncekeeper.dist-info").mkdir()
        (about / "METADATA").write_text(
            f"Metadata-Version: 2.1\nName: oncekeeper\nVersion: {version('oncekeeper')}\n"
        )
        (folder / "stamps.py").write_text(APP)
        if os.geteuid() == 0:
            subprocess.run(["chown", "-R", f"{self._id}:{self._id}", folder], check=True)

    def run(self, *arguments: str) -> Any:
        if os.geteuid() == 0:
            become = ["setpriv", f"--reuid={self._id}", f"--regid={self._id}", "--clear-groups"]
        else:
            become = ["unshare", f"--map-user={self._id}", f"--map-group={self._id}"]
        kept = {name: os.environ[name] for name in ("PATH", PORTS_VARIABLE) if name in os.environ}
        done = run_program(
            [*become, self._python, "-m", "oncekeeper", *arguments, "--json"],
            cwd=self.folder,
            env=kept | {"PYTHONPATH": str(self.folder / "lib")},
        )
        return json.loads(done.stdout)


@pytest.fixture
def user() -> Iterator[Nameless]:
    with tempfile.TemporaryDirectory(prefix="oncekeeper-") as folder:  # pytest's are closed to other users
        made = Nameless(Path(folder), tool("get-python"))
        try:
            yield made
        finally:
            if (made.folder / "oncekeeper-data" / "cluster.json").exists():
                made.run("cluster", "down")


@pytest.mark.nightly
@pytest.mark.timeout(900)  # the first run installs Python
def test_each_task_takes_effect_once_through_a_kill_and_a_restart(user: Nameless) -> None:
    def submit(number: int) -> None:
        for handler, each in (("stamp", number), ("compute", number + 1)):
            user.run("submit", f"stamps.{handler}", "--body", json.dumps({"number": each}))
        user.run("wait", "--idle", "--timeout", "120")

    (node,) = user.run("cluster", "up", "--nodes", "1", "--app", "stamps:app", "--detach")["nodes"]
    assert "uid-" in json.dumps([user.run("queue", "pause", "default"), user.run("queue", "list")])
    user.run("queue", "resume", "default")
    submit(0)
    os.kill(node["pid"], signal.SIGKILL)
    eventually("the node has ended", lambda: not psutil.pid_exists(node["pid"]))
    user.run("cluster", "restart")
    submit(2)

    user.run("submit", "stamps.hang")
    eventually(
        "the task is killed at its ttr", lambda: "stamps.hang" in json.dumps(user.run("suspect", "list"))
    )
    assert user.run("cluster", "down")["stopped"] == ["n1"]
    assert Counter((user.folder / "effects").read_text().split()) == Counter(["0", "1", "2", "3", "hang"])
