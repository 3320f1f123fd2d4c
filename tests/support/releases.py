"""Earlier releases from the history of the repository, and an environment in which pip changes between them."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from importlib.metadata import distribution
from pathlib import Path
from typing import Any

import pytest

from tests.support.programs import ROOT, run_program

RELEASES = {"107214b7": "0.1.0", "ea6472ef": "0.1.1", "f5bdbb83": "0.2.0", "0f46459c": "0.3.0"}
"""The commit and the version of each release, the oldest first. The second one calls itself 0.1.0, too."""
FIRST, SECOND, THIRD, *_ = RELEASES
*_, LAST = RELEASES
TODAY = "today"
PIDFDS = """
import ctypes, os, signal

def _call(*arguments):
    if (result := ctypes.CDLL(None, use_errno=True).syscall(*arguments)) < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result

vars(os).setdefault("pidfd_open", lambda pid, flags=0: _call(434, pid, flags))
vars(signal).setdefault("pidfd_send_signal", lambda fd, number: _call(424, fd, int(number), None, 0))
"""
"""The first two releases need these functions, which some builds of Python lack."""


def has_rules(release: str) -> bool:
    """Whether it has the rules for each value, and all else that tests/support/old_rules.py stores."""
    return release not in (FIRST, SECOND)


def has_runs(release: str) -> bool:
    """Whether it has workflows and containers, and all else that tests/support/old_runs.py stores."""
    return release not in (FIRST, SECOND, THIRD)


def check_out(release: str, folder: Path, *paths: str) -> Path:
    """Writes the files of a release into the folder: all of them, or those below ``paths``."""
    if release == TODAY:  # with the changes that are not committed
        made = shutil.ignore_patterns(
            ".*", "build", "*.egg-info", "__pycache__", "node_modules", "oncekeeper-*"
        )
        return shutil.copytree(ROOT, folder, symlinks=True, ignore=made)
    found = subprocess.run(["git", "archive", release, *paths], cwd=ROOT, capture_output=True, check=False)
    if found.returncode:
        pytest.skip(f"this needs a clone with the whole history: {found.stderr.decode().strip()}")
    folder.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-x", "-C", folder], input=found.stdout, check=True)
    return folder


def build_wheel(release: str, folder: Path) -> Path:
    source = check_out(release, folder / release)
    build = "from setuptools import build_meta; build_meta.build_wheel('out')"
    subprocess.run([sys.executable, "-c", build], cwd=source, capture_output=True, check=True)
    (wheel,) = (source / "out").iterdir()
    return wheel


class Installation:
    """A virtual environment without Oncekeeper, and a project that uses it. It has our own dependencies, or those
    in the folder ``packages``."""

    def __init__(self, folder: Path, packages: Path | None = None) -> None:
        self.project = folder / "project"
        self.project.mkdir()
        self.python = folder / "env" / "bin" / "python"
        self.environment = {"PATH": os.environ["PATH"], "HOME": str(folder)}
        self.environment |= {name: value for name, value in os.environ.items() if name == "ONCEKEEPER_PORTS"}
        self.run(sys.executable, "-m", "venv", "--without-pip", folder / "env")
        self.site = site = next(folder.glob("env/lib/python3*/site-packages"))
        ours = Path(str(distribution("msgspec").locate_file("")))
        for entry in (*packages.iterdir(), ours / "pip") if packages else ours.iterdir():
            if "oncekeeper" not in entry.name and entry.suffix != ".pth" and entry.name != "__pycache__":
                (site / entry.name).symlink_to(entry)

    def install(self, wheel: Path) -> None:
        offline = ("--no-index", "--no-deps", "--force-reinstall", "--no-compile", "--quiet")
        self.run(self.python, "-m", "pip", "install", *offline, wheel)
        needs_pidfds = wheel.name.startswith("oncekeeper-0.1.")
        (self.site / "pidfds.py").write_text(PIDFDS if needs_pidfds else "")
        (self.site / "pidfds.pth").write_text("import pidfds\n")

    def run(self, *command: str | Path) -> str:
        return run_program(command, cwd=self.project, env=self.environment).stdout

    def says(self, *arguments: str) -> str:
        return self.run(self.python.with_name("oncekeeper"), *arguments)

    def ask(self, *arguments: str) -> Any:
        return json.loads(self.says(*arguments, "--json"))
