"""The procedures of the operator's pages for one machine, word for word, on a host of its own. Tasks are submitted
between the commands, and their effects are counted in the end."""

from __future__ import annotations

import json
import os
import re
import zipfile
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from tests.support.hosts import Hosts
from tests.support.procedures import follow, procedure

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.timeout(600),
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can make hosts"),
]

APP = """
from oncekeeper import App

app = App("letters")


@app.task(on_doubt="hold")
def post(number: int) -> None:
    with open({effects!r}, "a") as file:
        print(number, {version!r}, file=file)
"""
UP = "oncekeeper cluster up --app letters:app --detach"
UP_ALONE = f"{UP} --nodes 1"


class Machine:
    def __init__(self, hosts: Hosts) -> None:
        self.hosts = hosts
        self.folder = hosts.add(1)
        self._effects = self.folder / "effects"
        self._submitted = 0
        self._effects.touch()
        (self.folder / "letters.py").write_text(self.app("installed"))

    def app(self, version: str) -> str:
        return APP.format(effects=str(self._effects), version=version)

    def here(self, command: str) -> list[str]:
        """Returns the words of the command. Its absolute paths are below the machine's folder."""
        return re.sub(r"(?<=[ :])/(?=etc|backup)", f"{self.folder}/", command).split()

    def run(self, command: str) -> str:
        return follow(self.hosts, 1, " ".join(self.here(command)))

    def submit(self) -> None:
        self.hosts.run(
            1, "oncekeeper", "submit", "letters.post", "--body", json.dumps({"number": self._submitted})
        )
        self._submitted += 1

    def work(self, commands: Iterable[str]) -> list[str]:
        """Submits a task before each command. Returns what the commands said."""
        said = []
        for command in commands:
            self.submit()
            said.append(self.run(command))
        return said

    def version(self) -> str:
        """Returns the version of the application that runs a new task."""
        self.submit()
        number = str(self._submitted - 1)
        eventually("the task has run", lambda: number in self._effects.read_text().split()[::2])
        return dict(map(str.split, self._effects.read_text().splitlines()))[number]

    def each_task_ran_once(self) -> None:
        self.submit()
        self.run("oncekeeper wait --idle --timeout 60")
        assert Counter(map(int, self._effects.read_text().split()[::2])) == Counter(range(self._submitted))


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    with Hosts(tmp_path) as hosts:
        yield Machine(hosts)


@pytest.mark.parametrize(
    ("heading", "outcomes"),
    [
        ("Add, replace or remove a node", ["n4 votes", "n5 votes, and n2 was removed", "n1 was removed"]),
        ("Observers", ["n4 observes", "n4 votes", "n1 observes"]),
    ],
)
def test_the_members_change_as_the_page_shows(machine: Machine, heading: str, outcomes: list[str]) -> None:
    machine.run(UP)
    said = machine.work(procedure("operate/cluster.md", heading))
    assert [
        (outcome, text) for outcome, text in zip(outcomes, said, strict=True) if outcome not in text
    ] == []
    machine.each_task_ran_once()


def test_a_backup_is_made_and_restored(machine: Machine) -> None:
    machine.run(UP_ALONE)
    create, verify = procedure("operate/backup.md", "Backup")
    machine.version()
    machine.run("oncekeeper wait --idle --timeout 60")
    machine.run(create)
    machine.work([verify])
    machine.run("oncekeeper wait --idle --timeout 60")
    for command in procedure("operate/backup.md", "Backup", example=1):
        machine.run(command)
    machine.each_task_ran_once()


def test_nodes_that_are_told_of_a_restore_give_out_much_higher_ids(machine: Machine) -> None:
    machine.run(UP_ALONE)
    machine.version()
    machine.run("oncekeeper wait --idle --timeout 60")
    machine.run("oncekeeper cluster down")
    machine.run(*procedure("operate/backup.md", "Copies that no node notices"))
    machine.run(UP_ALONE)
    machine.each_task_ran_once()
    tasks = json.loads(machine.run("oncekeeper task list --state executed --json"))["tasks"]
    before, after = sorted(int(task["id"]) for task in tasks)
    assert after > before + 10**9


def test_tasks_are_encrypted_and_the_key_is_changed(machine: Machine) -> None:
    (machine.folder / "etc" / "oncekeeper").mkdir(parents=True)
    said = [machine.run(command) for command in procedure("operate/encryption.md", "Encrypt stored tasks")]
    new, listing, use, drop = procedure("operate/encryption.md", "Rotate the key")
    said += machine.work([new])
    old, key = re.findall(r"has the new key (\w+)", "".join(said))
    eventually("all nodes have the new key", lambda: re.search(rf"{key} .*n1, n2, n3", machine.run(listing)))
    machine.work([use.replace("KEY", key)])
    # The page says "weeks later": the log still has tasks that need the old key.
    assert "is still needed by" in machine.hosts.run(1, *drop.replace("OLD", old).split(), expect=1)
    machine.each_task_ran_once()


def test_code_is_deployed_and_taken_back(machine: Machine) -> None:
    machine.run(UP_ALONE)
    (make_key,) = procedure("operate/new-code.md", "Set up a signing key")
    (public,) = re.findall(r"certs accept (\S+)", machine.run(make_key))
    machine.work(
        each.replace("PUBLIC_KEY", public)
        for each in procedure("operate/new-code.md", "Set up a signing key", 1)
    )
    _, deploy = procedure("operate/new-code.md", "Deploy code without a restart")
    with zipfile.ZipFile(machine.folder / deploy.split()[-1], "w") as wheel:  # instead of `pip wheel`
        wheel.writestr("letters.py", machine.app("deployed"))
        wheel.writestr("shop-1.4.2.dist-info/METADATA", "Name: shop\nVersion: 1.4.2\n")
    machine.work([deploy])
    assert machine.version() == "deployed"
    machine.work(procedure("operate/new-code.md", "Deploy code without a restart", 1))
    assert machine.version() == "installed"
    machine.each_task_ran_once()
