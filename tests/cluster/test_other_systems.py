"""What works on macOS and Windows, with their gaps imitated on Linux (tests/support/other_systems.py)."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.connection.discovery import http_token
from oncekeeper.node.cluster.directory import open_cluster, read_secret
from tests.support.cli_shop import command, oncekeeper
from tests.support.other_systems import MACOS, WINDOWS, environment_of
from tests.support.programs import run_program

APP = """
import os, subprocess, time
from pathlib import Path

from oncekeeper import App, current_task

app = App("shop", absent_after=0)


def note(file, line):
    with open(Path(__file__).with_name(file), "a") as lines:
        lines.write(f"{line}\\n")


@app.task(on_doubt="hold")
def greet(name: str) -> str:
    note("effects", f"hello {name}")
    return "greeted"


@app.task(kind="cpu", memory="100MB", on_doubt="hold")
def fork() -> int:
    if (child := os.fork()) == 0:
        return 0
    note("effects", "forked")
    return os.waitpid(child, 0)[1]


@app.task(on_doubt="check", retry_delay=0)
def pay(name: str) -> None:
    if not os.path.exists(f"{name}.pids"):
        programs = [
            subprocess.Popen(["sleep", "600"], start_new_session=True),
            subprocess.Popen(["sleep", "600"], env={}),
        ]
        note(f"{name}.pids", " ".join(map(str, [os.getpid(), *(each.pid for each in programs)])))
        time.sleep(600)
    note("effects", f"paid {name}")


@pay.check
def is_paid(name: str) -> bool:
    pids = ",".join(Path(f"{name}.pids").read_text().split())
    states = subprocess.run(["ps", "-o", "stat=", "-p", pids], capture_output=True, text=True).stdout.split()
    note("checks", f"{name}: {sum(not state.startswith('Z') for state in states)} processes are left")
    return f"paid {name}" in Path("effects").read_text()
"""
USERS_TEST = """
import sys
import pytest
import shop


@shop.app.task(on_doubt="check")
def ship() -> None:
    shop.current_task().extend(60)
    open("shipped", "w").close()


@ship.check
def is_shipped() -> bool:
    return shop.os.path.exists("shipped")


def test_cluster(oncekeeper_cluster):
    handle = oncekeeper_cluster.submit(shop.greet, name="ana")
    oncekeeper_cluster.run_until_idle()
    assert handle.result() == "greeted"


@pytest.mark.parametrize("in_process", [True, False])
def test_crash(oncekeeper_crash_points, in_process):
    undo = lambda: shop.Path("shipped").unlink(missing_ok=True)
    oncekeeper_crash_points(ship, {}, setup=undo, effects=is_shipped, in_process=in_process)
"""


class Machine:
    """A project on another system."""

    def __init__(self, system: str, folder: Path) -> None:
        self.folder = folder
        self.environment = environment_of(system, folder)
        (folder / "shop.py").write_text(APP)
        (folder / "effects").touch()

    def run(self, *words: str) -> subprocess.CompletedProcess[str]:
        return run_program(words, cwd=self.folder, env=self.environment, expect=None)

    def says(self, *words: str) -> str:
        ran = self.run(*words)
        assert ran.returncode == 0, f"{ran.stdout}\n{ran.stderr}"
        return ran.stdout

    def python(self, program: str) -> str:
        return self.says(sys.executable, "-c", program)

    def lines(self, name: str) -> list[str]:
        return (self.folder / name).read_text().splitlines() if (self.folder / name).exists() else []


class Mac(Machine):
    """One on which `oncekeeper dev` runs."""

    def __init__(self, folder: Path) -> None:
        super().__init__(MACOS, folder)
        self.environment |= {"ONCEKEEPER_GRACE_MS": "3000", "ONCEKEEPER_GRACE_MS_MAX": "3000"}
        self.started: list[psutil.Process] = []
        with (folder / "out").open("wb") as out:
            self.dev = subprocess.Popen(
                command("dev", "shop:app"), cwd=folder, env=self.environment, stdout=out, stderr=out
            )

    def is_ready(self, times: int) -> None:
        def has_said() -> bool:
            assert self.dev.poll() is None
            return sum("is ready" in line for line in self.lines("out")) >= times

        eventually(f"start {times} is ready", has_said)

    def submit(self, handler: str, **body: str) -> None:
        oncekeeper(self.folder, "submit", handler, "--body", json.dumps(body))

    def begin_to_pay(self, name: str) -> psutil.Process:
        """Returns the worker, when it is in the middle of the task."""
        self.submit("shop.pay", name=name)
        eventually("the task runs", lambda: bool(self.lines(f"{name}.pids")))
        self.started += [psutil.Process(int(pid)) for pid in self.lines(f"{name}.pids")[0].split()]
        return self.started[-3]

    def has_executed(self, count: int) -> None:
        eventually(
            f"{count} are executed", lambda: oncekeeper(self.folder, "status")["tasks"]["executed"] == count
        )


@pytest.fixture
def mac(tmp_path: Path) -> Iterator[Mac]:
    mac = Mac(tmp_path)
    try:
        mac.is_ready(1)
        yield mac
    finally:
        for process in mac.started:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        mac.dev.send_signal(signal.SIGINT)
        mac.dev.wait(60)
        print(*mac.lines("out"), sep="\n")
    assert not any("Traceback" in line for line in mac.lines("out"))


def has_ended(process: psutil.Process) -> bool:
    try:
        return not process.is_running() or process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.mark.nightly
def test_dev_on_macos_serves_windows_follows_a_change_and_survives_a_killed_worker(mac: Mac) -> None:
    (mac.folder / ".windows").mkdir()
    windows = Machine(WINDOWS, mac.folder / ".windows")
    data = mac.folder / "oncekeeper-data"
    windows.environment |= {
        "ONCEKEEPER_CLUSTER": f"http://{open_cluster(data).peers['n1'].http}",
        "ONCEKEEPER_TOKEN": http_token(read_secret(data)),
    }
    by_http = """
from oncekeeper import *
from oncekeeper.cli.program import run
import shop
print(shop.greet.submit("ana").result(60), run(["submit", "shop.fork"]))
"""
    assert windows.python(by_http).splitlines()[-1] == "greeted 0"
    mac.has_executed(2)

    (mac.folder / "shop.py").write_text(APP.replace("hello", "good day"))
    mac.is_ready(2)
    assert mac.python("import shop; print(shop.greet.submit('bo').result(60))") == "greeted\n"

    mac.begin_to_pay("cy").kill()
    mac.has_executed(4)
    assert set(mac.lines("checks")) == {"cy: 0 processes are left"}
    assert sorted(mac.lines("effects")) == ["forked", "good day bo", "hello ana", "paid cy"]


@pytest.mark.nightly
@pytest.mark.parametrize("killed", [["reaper"], ["node"], ["node", "reaper"]], ids="+".join)
def test_on_macos_no_check_is_asked_while_a_process_of_the_task_lives(mac: Mac, killed: list[str]) -> None:
    reaper, node, *_ = mac.begin_to_pay("cy").parents()
    victims = [{"reaper": reaper, "node": node}[name] for name in killed]
    if len(victims) == 2:
        mac.started[-1].kill()  # without these two, nobody can find the program that has an empty environment
    for process in victims:
        process.suspend()  # so that none of them notices the other's end
    for process in reversed(victims):
        process.kill()
    mac.is_ready(1 + ("node" in killed))
    mac.has_executed(1)
    assert (set(mac.lines("checks")), mac.lines("effects")) == ({"cy: 0 processes are left"}, ["paid cy"])


@pytest.mark.nightly
def test_on_macos_a_killed_dev_leaves_no_process(mac: Mac) -> None:
    mac.begin_to_pay("cy")
    mac.started += psutil.Process(mac.dev.pid).children(recursive=True)
    mac.dev.kill()
    eventually("all processes have ended", lambda: all(map(has_ended, mac.started)))
    assert mac.lines("effects") == []


@pytest.mark.nightly
def test_on_macos_the_work_of_a_paused_node_ends_with_its_grace(mac: Mac) -> None:
    _, node, *_ = mac.begin_to_pay("cy").parents()
    node.suspend()
    try:
        eventually("the task's processes have ended", lambda: all(map(has_ended, mac.started)))
    finally:
        node.resume()
    mac.has_executed(1)
    assert mac.lines("effects") == ["paid cy"]


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("sysctl", "evidence"),
    [
        ("echo 5E6FFEBE", "True "),
        ("exit 1", "False this system does not tell whether it was restarted since"),
    ],
)
def test_journals_are_evidence_only_if_the_system_names_its_boot(tmp_path, sysctl, evidence) -> None:
    machine = Machine(MACOS, tmp_path)
    program = tmp_path / f".{MACOS}" / "sysctl"
    program.write_text(f"#!/bin/sh\n{sysctl}\n")
    program.chmod(0o755)
    (tmp_path / "7").mkdir()
    imports = """
from pathlib import Path
from oncekeeper.node.pools.evidence import read_testimony, write_manifest
from oncekeeper.worker.work_journal import Journal, read_boot_id
"""
    write = "Journal(Path('7/io'), 7, read_boot_id()); write_manifest(Path('7'), 7, read_boot_id(), ('io',))"
    machine.python(imports + write)
    read = "found = read_testimony(Path(), 7); print(found.complete, found.why)"
    assert machine.python(imports + read) == f"{evidence}\n"


@pytest.mark.parametrize("system", [WINDOWS, pytest.param(MACOS, marks=pytest.mark.nightly)])
def test_the_fixtures_of_the_pytest_plugin_work(tmp_path: Path, system: str) -> None:
    machine = Machine(system, tmp_path)
    (tmp_path / "test_shop.py").write_text(USERS_TEST)
    machine.environment["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    said = machine.run(sys.executable, "-m", "pytest", "-q", "-p", "oncekeeper.chaos.pytest_plugin").stdout
    if system == WINDOWS:
        assert ("1 failed, 2 passed" in said, "pass in_process=True" in said) == (True, True), said
    else:
        assert "3 passed in" in said, said
    assert machine.lines("effects") == ["hello ana"]


@pytest.mark.nightly
@pytest.mark.parametrize("system", [MACOS, WINDOWS])
def test_each_command_is_there_or_says_in_one_sentence_that_it_needs_linux(tmp_path, system) -> None:
    machine = Machine(system, tmp_path)
    each_command = """
from oncekeeper.cli.program import COMMANDS, run
assert run(["--help"]) == 0
print("refused:", *(name for name in sorted(COMMANDS) if run([name, "--help"])))
"""
    refused = (
        "backup certs cluster config console dev logs node " if system == WINDOWS else ""
    ) + "run worker"
    assert machine.python(each_command).splitlines()[-1] == f"refused: {refused}"
    instead = "WSL" if system == WINDOWS else "`oncekeeper dev`"
    sentence = f"error: a node needs Linux: on this system, use {instead} or a container\n"
    for words in (
        command("cluster", "up", "--app", "shop:app"),
        command("demo"),
        [sys.executable, "-m", "oncekeeper.node", "--config", "node.toml"],
    ):
        ran = machine.run(*words)
        assert (ran.returncode > 0, ran.stdout, ran.stderr) == (True, "", sentence)
    assert not (tmp_path / "oncekeeper-data").exists()
