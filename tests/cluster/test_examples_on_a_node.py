"""The example with a worker of its own, on a real node whose workers are killed."""

from __future__ import annotations

import json
import os
import shutil
import sys
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from tests.support.cli_shop import oncekeeper
from tests.support.places import up_and_down

pytestmark = pytest.mark.nightly

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "worker"
LETTERS = 300


def kill_workers(folder: Path) -> None:
    for process in psutil.process_iter(["cmdline"]):
        command = process.info["cmdline"] or []
        if any('"kind":' in word and str(folder) in word for word in command):
            with suppress(psutil.NoSuchProcess):
                process.kill()


def test_each_letter_is_written_once_although_workers_are_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shutil.copytree(EXAMPLE, tmp_path, dirs_exist_ok=True)
    monkeypatch.setenv("ONCEKEEPER_WORKER", "worker.py")
    # The worker needs msgspec.
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    wanted = [f"person {number:03}" for number in range(LETTERS)]
    tasks = [json.dumps({"handler": "letters.send", "body": {"to": name}}) for name in [*wanted, ""]]
    (tmp_path / "tasks.jsonl").write_text("\n".join(tasks))
    with up_and_down(tmp_path, "--app", "letters:app", "--nodes", "1"):
        oncekeeper(tmp_path, "submit", "--file", "tasks.jsonl")
        time.sleep(0.1)  # in which some letters are written
        kill_workers(tmp_path)
        counts = oncekeeper(tmp_path, "wait", "--idle", "--timeout", "120")["tasks"]
        assert (counts["executed"], counts["dead"], counts["suspect"]) == (LETTERS, 1, 0)
        (dead,) = oncekeeper(tmp_path, "task", "list", "--state", "dead")["tasks"]
        assert "a letter needs an address" in json.dumps(dead)
    assert sorted(path.read_text() for path in tmp_path.glob("*.letter")) == [
        f"Dear {name}\n" for name in wanted
    ]
