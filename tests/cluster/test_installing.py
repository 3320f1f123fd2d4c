"""pip installs Oncekeeper without extras into an empty environment, and the first steps of the README work there.

Dependencies come from the package index, in the versions that a user would get today. test_package.py shows
that a wheel, a source distribution and a repository give the same files."""

from __future__ import annotations

import json
import os
import shutil
import sys
from pathlib import Path

import pytest

from tests.support.docs import examples
from tests.support.programs import ROOT, run_program
from tests.support.releases import TODAY, check_out

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]


def run(folder: Path, *command: str | Path) -> str:
    """Runs a command with the machine's settings for pip, but without ours for Python."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    return run_program(command, cwd=folder, env=environment).stdout


def test_the_task_of_the_readme_and_the_demo_run_after_a_plain_install(tmp_path: Path) -> None:
    project = tmp_path / "project"
    python = tmp_path / "env/bin/python"
    project.mkdir()
    run(project, sys.executable, "-m", "venv", "--without-pip", tmp_path / "env")
    pip = (sys.executable, "-m", "pip", "--python", python, "install", "--quiet", "--no-compile")
    run(project, *pip, check_out(TODAY, tmp_path / "source"))
    shutil.rmtree(tmp_path / "source")

    def oncekeeper(*arguments: str) -> str:
        return run(project, python.with_name("oncekeeper"), *arguments)

    assert "demo" in oncekeeper("--help")  # it imports the commands of all plugins
    (project / "payments.py").write_text(*examples(ROOT / "README.md", "python"))
    oncekeeper("cluster", "up", "--app", "payments:app", "--nodes", "1", "--detach")
    try:
        run(project, python, "-c", "from payments import charge; charge.submit(7).result()")
        oncekeeper("wait", "--idle")
        tasks = json.loads(oncekeeper("status", "--json"))["tasks"]
    finally:
        oncekeeper("cluster", "down")
    assert {state: count for state, count in tasks.items() if count} == {"executed": 1}
    assert (project / "paid-7").exists()

    counted = json.loads(oncekeeper("demo", "--orders", "500", "--json"))
    assert (counted["effects"], counted["lost"], counted["twice"]) == (500, 0, 0)
