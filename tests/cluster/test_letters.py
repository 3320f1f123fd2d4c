"""Real nodes tell the application of each dead letter, also if they die just then."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.node.cluster.directory import create
from tests.support.cli_shop import oncekeeper
from tests.support.recorder import lines, write_module

pytestmark = pytest.mark.nightly

APP = """
from oncekeeper import App, Letter, current_task
from recorder import record

app = App("told", retries=0, on_doubt="rerun")


@app.task
def fail(number: int) -> None:
    raise OSError("as told")


@app.on_dead
def tell(letter: Letter) -> None:
    record("told.txt", letter.id, letter.arguments["number"], current_task().id_text)
"""
TASKS = 40


@pytest.mark.parametrize("step", ["", "before_settle:2", "after_settle:2"])
def test_each_dead_letter_is_told(step: str, tmp_path: Path) -> None:
    write_module(tmp_path, "told", APP)
    cluster = create(tmp_path / "oncekeeper-data", nodes=1, app="told:app", app_dir=tmp_path)
    settings = cluster.config_path("n1")
    text = settings.read_text()
    settings.write_text(f'{text}crash_at = "{step}"\n')
    oncekeeper(tmp_path, "cluster", "up", "--detach", "--no-restart")
    settings.write_text(text)
    try:
        tasks = [f'{{"handler": "told.fail", "body": {{"number": {number}}}}}' for number in range(TASKS)]
        (tmp_path / "tasks.jsonl").write_text("\n".join(tasks))
        ids = oncekeeper(tmp_path, "submit", "--file", "tasks.jsonl")["ids"]
        if step:
            eventually("the node dies", lambda: not cluster.running())
            oncekeeper(tmp_path, "cluster", "start", "n1")

        def notices() -> set[str]:
            """A notice may run again after the crash, so each counts once."""
            return set(lines(tmp_path / "told.txt"))

        eventually("all dead letters are told", lambda: len({line.split()[0] for line in notices()}) >= TASKS)
        oncekeeper(tmp_path, "wait", "--idle", "--timeout", "60")
        counts = Counter(line.rpartition(" ")[0] for line in notices())
        assert set(counts) == {f"{task} {number}" for number, task in enumerate(ids)}
        # A task whose end was not in the ledger when the node died was tried once more, and failed again.
        assert max(counts.values()) <= (2 if step else 1)
    finally:
        oncekeeper(tmp_path, "cluster", "down", "--timeout", "5")
