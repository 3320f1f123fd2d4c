"""Runs the commands of the operator's pages as they stand there, and counts the effects of tasks in the end.

Each machine is a folder and a loopback address of its own. They share only PostgreSQL. ``ssh`` is a function of the
shell that changes to the other machine's folder."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.node.cluster.free_ports import free_ports
from oncekeeper.node.cluster.spawning import child_environment
from tests.support.cli_shop import command, oncekeeper
from tests.support.postgres import running_postgres
from tests.support.procedures import procedure
from tests.support.programs import ROOT, run_program

pytestmark = pytest.mark.nightly

APP = """
import time
from pathlib import Path
from oncekeeper import App

app = App("stamps")
EFFECTS = Path(__file__).with_name("effects")


@app.task(ttr=60)
def stamp(number: int, pause_s: float = 0) -> None:
    EFFECTS.with_name(f"began-{number}").touch()
    time.sleep(pause_s)
    with EFFECTS.open("a") as file:
        file.write(f"{number}\\n")
"""
SHELL = f"""
oncekeeper() {{ {shlex.quote(sys.executable)} -P -m oncekeeper "$@"; }}
ssh() {{ (cd "../$1" && eval "${{2#cd /srv/shop && }}"); }}
"""


def shell(folder: Path, line: str) -> str:
    done = run_program(["sh", "-c", SHELL + line], cwd=folder, env=child_environment())
    return done.stdout + done.stderr


def submit(folder: Path, number: int, pause_s: float = 0) -> None:
    oncekeeper(folder, "submit", "stamps.stamp", "--body", json.dumps({"number": number, "pause_s": pause_s}))


def effects(folder: Path) -> Counter[int]:
    return Counter(map(int, (folder / "effects").read_text().split()))


def test_the_service_lets_a_long_task_finish_stays_down_and_makes_no_new_cluster(tmp_path: Path) -> None:
    def here(line: str) -> str:
        line = line.removeprefix("sudo -u shop ").replace("/srv/shop/.venv/bin/", "")
        return line.replace("/var/lib/oncekeeper", "oncekeeper-data").replace("shop.tasks", "stamps")

    (tmp_path / "stamps.py").write_text(APP)
    unit = dict(re.findall(r"^(\w+)=(.*)", (ROOT / "deploy/systemd/oncekeeper.service").read_text(), re.M))
    start = command(*here(unit["ExecStart"]).split()[1:])
    refused = subprocess.run(start, cwd=tmp_path, env=child_environment(), capture_output=True, check=False)
    assert (str(refused.returncode), unit["Restart"]) == (unit["RestartPreventExitStatus"], "on-failure")

    for line in procedure("operate/services.md", "systemd"):
        if line.startswith("sudo -u shop "):
            shell(tmp_path, here(line))
    with subprocess.Popen(start, cwd=tmp_path, env=child_environment(), stderr=subprocess.PIPE) as service:
        try:
            assert any(b"; data in " in line for line in service.stderr or ())
            submit(tmp_path, 0, 35)  # longer than a supervisor waits for a node that shows no life
            eventually("the task runs", (tmp_path / "began-0").exists)
            assert oncekeeper(tmp_path, "cluster", "down")["killed"] == []
            assert service.wait(60) == 0
        finally:
            service.terminate()
    assert effects(tmp_path) == Counter([0])


@pytest.fixture(scope="module")
def joined(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Path]]:
    home = tmp_path_factory.mktemp("machines")
    (home / "stamps.py").write_text(APP)
    folders = [home / f"10.0.0.{number}" for number in (1, 2, 3)]
    for folder in folders:
        folder.mkdir()
    with running_postgres() as port, ThreadPoolExecutor() as pool:
        log = f"postgresql://postgres@127.0.0.1:{port}/postgres"
        (own,) = free_ports(1)
        # Nodes on machines of their own have fixed ports. So tests that run at the same time need different hosts.
        hosts = [f"127.{own // 256}.{own % 256}.{number}" for number in (1, 2, 3)]
        init = ("--app", "stamps:app", "--app-dir", "..", "--log", log, "--port", str(own), "--json")
        with subprocess.Popen(
            command("cluster", "init", *hosts, *init),
            cwd=folders[0],
            env=child_environment(),
            stdout=subprocess.PIPE,
        ) as inviting:
            try:
                text = b""
                while not text.rstrip().endswith(b"}") or text.count(b"{") != text.count(b"}"):
                    text += next(inviting.stdout)
                told = json.loads(text)
                assert "tokens" in told, told
                joins = [
                    f"oncekeeper node join {told['url']} --token {each} --app-dir .."
                    for each in told["tokens"].values()
                ]
                list(pool.map(shell, folders[1:], joins))
                assert inviting.wait(120) == 0
                yield folders
            finally:
                inviting.kill()
                made = [each for each in folders if (each / "oncekeeper-data" / "cluster.json").exists()]
                list(pool.map(lambda each: shell(each, "oncekeeper cluster down --timeout 60"), made))


@pytest.fixture
def machines(joined: list[Path]) -> list[Path]:
    (joined[0].parent / "effects").write_text("")
    return joined


@pytest.mark.timeout(900)
@pytest.mark.parametrize("heading", ["Renew the certificates", "Replace the CA"])
def test_certificates_are_changed_while_tasks_run(machines: list[Path], heading: str) -> None:
    def files(name: str) -> set[bytes]:
        return {path.read_bytes() for path in machines[0].parent.glob(f"*/oncekeeper-data/certs/{name}")}

    (authority,) = files("ca.pem")
    keys = files("n?.key")
    commands = procedure("operate/security.md", heading)
    for number, line in enumerate(commands):
        submit(machines[number % 3], number, 0.5)
        shell(machines[0], line)
    (now,) = files("ca.pem")
    assert (files("n?.key") & keys, authority in now) == (set(), heading != "Replace the CA")
    for machine in machines:
        oncekeeper(machine, "wait", "--idle", "--timeout", "60")
    assert effects(machines[0].parent) == Counter(range(len(commands)))


def test_two_machines_that_restart_at_once_take_turns(machines: list[Path]) -> None:
    submit(machines[0], 0)
    with ThreadPoolExecutor() as pool:
        list(pool.map(shell, machines[1:], ["oncekeeper cluster restart"] * 2))
    logs = [(each / "oncekeeper-data" / "supervisor.log").read_text() for each in machines[1:]]
    events = sorted((line["at_ms"], line["event"]) for line in map(json.loads, "".join(logs).splitlines()))
    assert [event for _, event in events[-4:]] == ["exited", "started", "exited", "started"]
    oncekeeper(machines[0], "wait", "--idle", "--timeout", "60")
    assert effects(machines[0].parent) == Counter([0])
