"""`oncekeeper dev` while a person edits the code."""

from __future__ import annotations

import os
import pty
import select
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from oncekeeper import App, Client, OncekeeperError, ResultTimeout, TaskFailed
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.connection.discovery import DEV_MARK
from oncekeeper.node.cluster.spawning import child_environment
from tests.support.cli_shop import APP, command, oncekeeper, show_task, write_app


class Dev:
    """The command, and what it has printed."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._out = folder / "out.txt"
        with self._out.open("wb") as out:
            self.process = subprocess.Popen(
                command("dev", "mini:app"), cwd=folder, env=child_environment(), stdout=out, stderr=out
            )

    def said(self, text: str, times: int = 1) -> None:
        eventually(
            f"{text!r} in:\n{self._out.read_text()}", lambda: self._out.read_text().count(text) >= times
        )

    def edit(self, old: str, new: str) -> None:
        (self.folder / "mini.py").write_text(APP.replace(old, new))

    def add(self) -> Any:
        (task_id,) = oncekeeper(self.folder, "submit", "mini.add", "--body", '{"a": 1, "b": 2}')["ids"]
        oncekeeper(self.folder, "wait", "--idle", "--timeout", "60")
        return show_task(self.folder, task_id)["attempts"][-1]["result"]


@pytest.fixture
def dev(tmp_path: Path) -> Iterator[Dev]:
    write_app(tmp_path)
    it = Dev(tmp_path)
    yield it
    it.process.send_signal(signal.SIGINT)
    assert it.process.wait(60) == 0
    assert not (tmp_path / "oncekeeper-data").exists()


@pytest.mark.nightly
def test_each_change_of_the_code_takes_effect(dev: Dev) -> None:
    dev.said("handlers: mini.add, mini.fail\nmini:app is ready")
    assert dev.add() == 3
    dev.edit("return a + b", "print('adding'); return a + b + 10\n\n\nprint('the application is imported')")
    dev.said("is ready", 2)
    assert dev.add() == 13
    dev.said("adding")
    dev.said("and it returned 13")
    dev.said("the application is imported")
    dev.edit("return a + b", "return a +")
    dev.said("mini.py, line 9")
    dev.said("waiting for a change")
    dev.edit("return a + b", "return a - b")
    dev.said("is ready", 3)
    assert dev.add() == -1
    shown = oncekeeper(dev.folder, "logs", "--task", "1", "--lines", "1")
    assert (shown["task"], shown["handler"], shown["level"]) == ("1", "mini.add", "info")


WITH_VALUES = """

@app.task(per="account", ordered=True, retries=0)
def book(account: int) -> None:
    raise ValueError("no")


@app.task(debounce="1h")
def index(page: int) -> None: ...
"""


@pytest.mark.nightly
def test_tasks_that_are_merged_or_wait_behind_a_dead_letter_have_a_line(dev: Dev) -> None:
    dev.said("is ready")
    (dev.folder / "mini.py").write_text(APP + WITH_VALUES)
    dev.said("mini.index")
    with Client(dev.folder / "oncekeeper-data") as client:
        dead = client.submit("mini.book", {"account": 7})
        with pytest.raises(TaskFailed):
            dead.result(timeout=60)
        behind = client.submit("mini.book", {"account": 7})
        *merged, _ = client.submit_many("mini.index", [{"page": 1}] * 3)
        remedy = f"to go on, use `oncekeeper task retry {dead.id}` or `oncekeeper task close {dead.id}`"
        dev.said(f"task {dead.id} holds back the later tasks of its value: {remedy}")
        dev.said(f"task {behind.id} waits behind a dead letter of its value: {remedy}")
        for each in merged:
            dev.said(f"task {each.id} was merged: task ")
        with pytest.raises(ResultTimeout, match=f"; to see why: oncekeeper why {behind.id}$"):
            behind.result(timeout=0)


@pytest.mark.nightly
def test_a_node_that_died_starts_again_and_a_change_ends_a_start_that_hangs(dev: Dev) -> None:
    dev.said("is ready")
    (node,) = oncekeeper(dev.folder, "nodes")["nodes"]
    os.kill(node["pid"], signal.SIGKILL)
    dev.said("the node ended with -9, and starts again")
    dev.said("is ready", 2)
    assert dev.add() == 3

    hangs = dev.folder / "hangs"
    dev.edit("app = App", f"import time; open({str(hangs)!r}, 'w'); time.sleep(600); app = App")
    eventually("the new code is imported", hangs.exists)
    dev.edit("return a + b", "return a * b")
    dev.said("is ready", 3)
    assert dev.add() == 2


@pytest.mark.nightly
def test_no_end_of_a_dev_hinders_the_next_one(tmp_path: Path) -> None:
    write_app(tmp_path)
    data = tmp_path / "oncekeeper-data"
    (data / "log").mkdir(parents=True)  # an earlier one was killed while it deleted its data
    (data / DEV_MARK).touch()

    killed = Dev(tmp_path)
    killed.said("is ready")
    killed.process.kill()
    killed.process.wait()

    interrupted = Dev(tmp_path)
    interrupted.said("is ready")
    assert interrupted.add() == 3
    for _ in range(10):  # by an impatient person
        interrupted.process.send_signal(signal.SIGINT)
        time.sleep(0.02)
    interrupted.process.wait(60)
    assert not data.exists()

    last = Dev(tmp_path)
    last.said("is ready")
    last.process.send_signal(signal.SIGTERM)
    assert last.process.wait(60) == 0


# --- in a terminal ----------------------------------------------------------------------------------------------

DEBUGGED = APP.replace("    return a + b", "    breakpoint()\n    return a + b").replace(
    '"rerun")', '"hold", ttr=1)'
)


class TerminalDev:
    """The command in a terminal of its own, at which a person types."""

    def __init__(self, folder: Path, *arguments: str) -> None:
        self._terminal, theirs = pty.openpty()
        self._shown = ""
        self._process = subprocess.Popen(
            ["setsid", "--ctty", *command("dev", *arguments)],
            cwd=folder, env=child_environment(), stdin=theirs, stdout=theirs, stderr=theirs,
        )  # fmt: skip
        self._theirs = theirs

    def shows(self, text: str) -> str:
        """Waits for the text, and returns all that was shown since the last call, up to the text."""

        def is_shown() -> bool:
            while select.select([self._terminal], [], [], 0)[0]:
                self._shown += os.read(self._terminal, 4096).decode(errors="replace")
            return text in self._shown

        eventually(f"the terminal shows {text!r}", is_shown)
        before, _, self._shown = self._shown.partition(text)
        return before

    def type(self, text: str) -> None:
        os.write(self._terminal, text.encode())

    def __enter__(self) -> TerminalDev:
        return self

    def __exit__(self, *_: object) -> None:
        self.type("\x03")
        code = self._process.wait(60)
        os.close(self._terminal)
        os.close(self._theirs)
        assert code == 0


def add(a: int, b: int) -> int:
    raise AssertionError("the worker has its own code")


@pytest.mark.nightly
def test_a_debugged_task_outlasts_its_time_and_a_save_and_a_program_outlasts_dev(tmp_path: Path) -> None:
    (tmp_path / "mini.py").write_text(DEBUGGED)
    app = App("mini", cluster=tmp_path / "oncekeeper-data")
    task = app.task(add)
    with TerminalDev(tmp_path, "mini.py") as dev:
        assert "/#/login/" in dev.shows("is ready")
        handle = task.submit(20, 22)
        bare = Client(tmp_path / "oncekeeper-data")
        old = bare.handle(handle.id)
        dev.shows("(Pdb 1) ")
        time.sleep(1)  # its whole time to run
        (tmp_path / "mini.py").write_text(APP)
        dev.shows("the new code starts when the running tasks have ended")
        dev.type("p a * 1000\n")
        dev.shows("20000")
        dev.type("c\n")
        dev.shows("it returned 42")
        dev.shows("is ready")
        assert [each["ending"] for each in handle.why()["attempts"]] == ["done"]
        assert old.result(60) == 42
    with pytest.raises(OncekeeperError):
        task.submit(0, 0)
    with TerminalDev(tmp_path, "mini", "--no-console") as dev:
        dev.shows("is ready")
        again = task.submit(1, 2)
        assert (again.id, again.result(60)) == ("1", 3)
        assert bare.submit("mini.add", {"a": 2, "b": 3}).result(60) == 5
        assert bare.handle("1").result(60) == 3
        with pytest.raises(OncekeeperError):
            old.status()  # its id means another task now
    bare.close()
    app.client.close()


@pytest.mark.nightly
def test_dev_uses_a_cluster_that_is_there_and_leaves_it_as_it_was(tmp_path: Path) -> None:
    (tmp_path / "mini.py").write_text(DEBUGGED)
    submit = ("submit", "mini.add", "--body", '{"a": 1, "b": 2}')
    oncekeeper(tmp_path, "cluster", "up", "mini:app", "--nodes", "1", "--detach")
    try:
        assert oncekeeper(tmp_path, *submit, "--wait")["results"][0]["result"] == 3  # nobody debugs it
        with TerminalDev(tmp_path, "mini", "--no-console") as dev:
            dev.shows("is ready")
            (tmp_path / "mini.py").write_text(APP.replace("a + b", "a - b"))
            dev.shows("is ready")
            oncekeeper(tmp_path, *submit)
            dev.shows("it returned -1")
    finally:
        assert oncekeeper(tmp_path, "cluster", "down")["stopped"] == ["n1"]
    with TerminalDev(tmp_path, "mini", "--no-console") as dev:
        dev.shows("is ready")
        assert oncekeeper(tmp_path, "status")["tasks"]["executed"] == 2
    assert oncekeeper(tmp_path, "cluster", "down")["stopped"] == []
