"""A tiny application for tests of the command line, and a way to run commands as a user does."""

from __future__ import annotations

import json
import os
import sys
from contextlib import chdir, redirect_stderr, redirect_stdout
from io import StringIO
from pathlib import Path
from typing import Any
from unittest.mock import patch

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.cli.program import run

APP = """
from oncekeeper import App

app = App("mini")


@app.task(on_doubt="rerun")
def add(a: int, b: int) -> int:
    return a + b


@app.task(on_doubt="rerun", retries=0)
def fail() -> None:
    raise RuntimeError("as told")
"""


def write_app(folder: Path) -> None:
    (folder / "mini.py").write_text(APP)


def command(*arguments: str) -> list[str]:
    return [sys.executable, "-c", "from oncekeeper.cli import main; main()", *arguments]


def ask_nodes(*arguments: str, folder: Path | None = None, **environment: str) -> tuple[int, str, str]:
    """Runs a command with --json. Returns its exit code and what it printed.

    It runs in this process, because it takes long to start Python. ``command`` is for tests that need another one.
    """
    out = StringIO()
    error = StringIO()
    with (
        chdir(folder or "."),
        patch.dict(os.environ, environment),
        redirect_stdout(out),
        redirect_stderr(error),
    ):
        code = run([*arguments, "--json"])
    return code, out.getvalue(), error.getvalue()


def oncekeeper(folder: Path, *arguments: str, expect: int = 0) -> Any:
    """Run a command with --json in a folder; its document."""
    code, out, error = ask_nodes(*arguments, folder=folder)
    assert code == expect, f"{arguments}: {code}\n{out}\n{error}"
    return json.loads(out)


def whole_answer(folder: Path, *arguments: str) -> Any:
    """What a command says when the ledger and every node have answered. On a busy machine they may be too late."""
    shown: list[Any] = []

    def is_whole() -> bool:
        shown[:] = [oncekeeper(folder, *arguments)]
        return not (shown[0].get("unreachable") or shown[0].get("stale"))

    eventually(f"the ledger and every node answer to {arguments}", is_whole)
    return shown[0]


def show_task(folder: Path, task_id: str) -> Any:
    return whole_answer(folder, "task", "show", task_id)
