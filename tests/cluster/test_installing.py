"""pip installs Oncekeeper without extras into an empty environment, and the first steps of the README work there.

Dependencies come from the package index, in the versions that a user would get today."""

from __future__ import annotations

import json
import os
import shutil
import sys
from pathlib import Path

import pytest

from tests.support.docs import examples
from tests.support.programs import ROOT, run_program
from tests.support.releases import TODAY, build_wheel, check_out

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]


def run(folder: Path, *command: str | Path) -> str:
    """Runs a command with the machine's settings for pip, but without ours for Python."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    return run_program(command, cwd=folder, env=environment).stdout


def package(kind: str, folder: Path) -> str:
    """Returns what a user names to pip."""
    if kind == "wheel":
        return str(build_wheel(TODAY, folder))
    source = check_out(TODAY, folder / TODAY)
    if kind == "sdist":
        run(source, sys.executable, "-c", "from setuptools import build_meta; build_meta.build_sdist('out')")
        return str(next((source / "out").iterdir()))
    run(source, "git", "init", "--quiet")
    run(source, "git", "add", "--all")
    run(source, "git", "-c", "user.name=Ana", "-c", "user.email=ana@example.org", "commit", "-qm", "All")
    return f"git+{source.as_uri()}"


@pytest.mark.parametrize("kind", ["wheel", "sdist", "git"])
def test_the_task_of_the_readme_and_the_demo_run_after_a_plain_install(tmp_path: Path, kind: str) -> None:
    project = tmp_path / "project"
    python = tmp_path / "env/bin/python"
    project.mkdir()
    run(project, sys.executable, "-m", "venv", "--without-pip", tmp_path / "env")
    pip = (sys.executable, "-m", "pip", "--python", python, "install", "--quiet", "--no-compile")
    run(project, *pip, package(kind, tmp_path / "source"))
    shutil.rmtree(tmp_path / "source")

    def oncekeeper(*arguments: str) -> str:
        return run(project, python.with_name("oncekeeper"), *arguments)

    assert "demo" in oncekeeper("--help")  # it imports the commands of all plugins
    (project / "payments.py").write_text(*examples(ROOT / "README.md", "python"))
    oncekeeper("cluster", "up", "--app", "payments:app", "--detach")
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
