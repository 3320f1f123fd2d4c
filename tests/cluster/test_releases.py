"""Each release is installed from git, and upgraded under load as docs/operate/releases.md says."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from typing import Any

import psutil
import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.cli.starting import bring_down
from oncekeeper.log.postgresql.lives import LIFE_OFFSETS
from oncekeeper.node.cluster.build import installed_build
from oncekeeper.node.cluster.directory import open_cluster
from oncekeeper.node.cluster.locks import lock_holder
from oncekeeper.raft.ledger.versions import NEWEST
from tests.support.cli_shop import oncekeeper
from tests.support.postgres import running_postgres
from tests.support.programs import ROOT
from tests.support.real_postgres import log_url
from tests.support.releases import (
    FIRST,
    LAST,
    RELEASES,
    SECOND,
    TODAY,
    Installation,
    build_wheel,
    has_rules,
    has_runs,
)
from tests.support.searches import first

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]


class Shop(Installation):
    """Three nodes with a supervisor, and programs that submit tasks all the time."""

    def __init__(self, folder: Path, wheel_of: Callable[[str], Path]) -> None:
        super().__init__(folder)
        self.data = self.project / "oncekeeper-data"
        self.programs: dict[str, subprocess.Popen[bytes]] = {}
        self._wheel_of = wheel_of
        self._installed = ""  # the release
        shutil.copy(ROOT / "tests/support/upgraded_app.py", self.project)

    def change_to(self, release: str) -> None:
        self.install(self._wheel_of(release))
        self._installed = release

    def ask(self, *arguments: str) -> Any:
        """Today's commands run in this process, because tests repeat their questions while they wait."""
        return oncekeeper(self.project, *arguments) if self._installed == TODAY else super().ask(*arguments)

    def start(self, release: str, *flags: str) -> None:
        self._wheel_of(TODAY)
        self.change_to(release)
        if release == FIRST:
            (self.project / "first-release").touch()
        if has_rules(release):
            (self.project / "with-order").touch()
        if has_runs(release):
            (self.project / "with-runs").touch()
        self.says("cluster", "up", "--app", "upgraded_app:app", "--detach", *flags)
        self.start_program("former")
        eventually(
            "the former release runs tasks", lambda: "former-0-shop.second_try" in self.lines("effects")
        )

    def start_program(self, name: str) -> None:
        command = [self.python, "upgraded_app.py", name]
        self.programs[name] = subprocess.Popen(command, cwd=self.project, env=self.environment)
        eventually(
            f"{name} submits", lambda: bool(self.lines(name)) or self.programs[name].poll() is not None
        )

    def lines(self, name: str) -> list[str]:
        file = self.project / f"{name}.txt"
        return file.read_text().split() if file.exists() else []

    def pid(self, node: str) -> int:
        return lock_holder(self.data / "nodes" / node / "node.lock")

    def each(self, field: str) -> list[object]:
        return [row.get(field) for row in self.ask("nodes")["nodes"]]

    def has_cpu_worker(self, node: str) -> bool:
        since_its_start = (
            (self.data / "nodes" / node / "node.log").read_text().rpartition(f"node {node}, pid")[2]
        )
        return "started (cpu)" in since_its_start

    def kill(self, node: str) -> None:
        killed = self.pid(node)
        os.kill(killed, signal.SIGKILL)
        eventually(f"the supervisor starts {node} again", lambda: self.pid(node) not in (0, killed))
        eventually("all nodes take work", lambda: self.each("takes_work") == [True] * 3)

    def kill_workers(self, *nodes: str) -> None:
        """After an install, a node of the former release starts its next workers from the files of the new one."""
        for node in nodes:
            for worker in psutil.Process(self.pid(node)).children():
                worker.kill()
        before = len(self.lines("former"))
        eventually("more tasks were submitted", lambda: len(self.lines("former")) > before + 25)

    def finish(self) -> None:
        self.says("cluster", "upgrade", "--finish")
        eventually("the new rules apply", lambda: self.each("ledger_version") == [NEWEST] * 3, 120)

    def retry_what_old_workers_could_not_submit(self) -> None:
        """An old worker that first submits after the install looks for modules that are gone. The page says what
        to do then."""
        for row in self.ask("task", "list", "--state", "dead")["tasks"]:
            assert (row["handler"], "cannot be loaded" in row["error"]) == ("shop.parent", True), str(row)
            self.says("task", "retry", row["id"])

    def count_effects(self) -> None:
        for name in self.programs:
            (self.project / f"{name}.stop").touch()
        assert {name: each.wait(60) for name, each in self.programs.items()} == dict.fromkeys(
            self.programs, 0
        )
        expected = Counter({line for name in self.programs for line in self.lines(name)})
        self.says("wait", "--idle", "--timeout", "120")
        eventually("checks have answered", lambda: self.ask("status")["tasks"]["suspect"] == 0)
        self.retry_what_old_workers_could_not_submit()
        self.says("wait", "--idle", "--timeout", "120")
        effects = Counter(self.lines("effects"))
        assert {"lost": expected - effects, "too many": effects - expected} == {"lost": {}, "too many": {}}
        tasks = {state: count for state, count in self.ask("status")["tasks"].items() if count}
        if (self.project / "with-runs").exists():  # their turns are tasks without effects
            assert self.ask("workflow", "list", "--state", "open")["runs"] == []
            assert tasks.keys() == {"executed"}
        else:
            assert tasks == {"executed": len(expected)}

    def check_order(self, program: str) -> None:
        submitted, effects = (
            [line for line in self.lines(file) if line.startswith(f"{program}-") and "-book-" in line]
            for file in (program, "effects")
        )
        assert effects == submitted

    def end(self) -> None:
        for program in self.programs.values():
            program.kill()
            program.wait()
        if self.data.exists():
            bring_down(open_cluster(self.data), timeout_s=20)


@pytest.fixture(scope="module")
def wheel_of(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    folder = tmp_path_factory.mktemp("releases")
    return cache(lambda release: build_wheel(release, folder))


@pytest.fixture
def shop(tmp_path: Path, wheel_of: Callable[[str], Path]) -> Iterator[Shop]:
    shop = Shop(tmp_path, wheel_of)
    yield shop
    shop.end()


@pytest.mark.parametrize(
    ("release", "log", "loses_workers"),
    [
        *((each, "postgresql" if each == SECOND else "embedded", True) for each in RELEASES),
        *(pytest.param(each, "embedded", False, marks=pytest.mark.search) for each in RELEASES),
        pytest.param(LAST, "postgresql", False, marks=pytest.mark.search),
    ],
)
def test_a_release_is_upgraded_under_load_and_each_task_takes_effect_once(
    shop: Shop, release, log, loses_workers
) -> None:
    with ExitStack() as stack:
        flags = []
        if log == "postgresql":
            url = log_url(stack.enter_context(running_postgres()))
            flags = ["--log", url, "--history", url]
            stack.callback(shop.end)
        shop.start(release, *flags)
        supervisor = lock_holder(shop.data / "supervisor.lock")
        (version,) = set(shop.each("ledger_version"))

        shop.change_to(TODAY)
        # Old nodes ignore an order that comes with the upgrade. It holds from the first task on new nodes.
        if gets_order := release == SECOND:
            (shop.project / "with-order").touch()
        shop.start_program("new")
        eventually("old nodes run the new program's tasks", lambda: "new-0-0" in shop.lines("effects"))
        if loses_workers:
            shop.kill_workers("n2", "n3")
        said = shop.says("cluster", "upgrade")
        assert ("To go back" in said) == (release != FIRST)
        assert lock_holder(shop.data / "supervisor.lock") not in (0, supervisor)
        assert shop.each("build") == [installed_build()] * 3
        assert shop.each("ledger_version") == [version or 1] * 3
        if gets_order:
            shop.start_program("newest")
            eventually("tasks with an order wait", lambda: "newest-3-book-2" in shop.lines("newest"))

        shop.finish()
        shop.kill("n2")
        shop.count_effects()
        ends = [each["end"] for each in shop.ask("status")["partitions"]]
        assert max(ends) < LIFE_OFFSETS, "the tasks were moved to other offsets while nodes read them"
        logs = shop.data.glob("nodes/*/node.log")
        assert [log for log in logs if "broke the frame format" in log.read_text()] == []
        if has_rules(release):
            shop.check_order("former")
            shop.check_order("new")
        if gets_order:
            shop.check_order("newest")


@pytest.mark.parametrize("release", first(1, [LAST, SECOND]))
def test_a_former_release_takes_over_again_what_the_new_one_has_left(shop: Shop, release) -> None:
    shop.start(release)
    versions = shop.each("version")
    shop.change_to(TODAY)
    shop.says("cluster", "upgrade")
    shop.start_program("new")
    shop.kill("n1")
    # A node cannot start a worker from the files of a former release. Then the page says to restart all at once.
    eventually("each node has started its workers", lambda: all(map(shop.has_cpu_worker, ("n1", "n2", "n3"))))

    shop.change_to(release)
    shop.says("cluster", "restart")
    assert shop.each("version") == versions
    shop.kill("n3")
    shop.count_effects()
