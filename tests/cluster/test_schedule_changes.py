"""Schedules in real containers, nodes and remote workers, while the code or the clock changes."""

from __future__ import annotations

import os
import signal
import time
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.container_processes import ContainerProcesses
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.node.cluster.spawning import child_environment
from tests.support.cli_shop import command, oncekeeper
from tests.support.old_data import set_clock
from tests.support.old_rules import running
from tests.support.old_services import url_of
from tests.support.postgres import running_postgres
from tests.support.real_cluster import RealCluster

pytestmark = pytest.mark.nightly

APP = """
import os
from pathlib import Path
from oncekeeper import App, current_task, every

app = App("shop")

def note(name):
    with Path(__file__).with_name(name).open("a") as times:
        print(int(current_task().scheduled_at.timestamp()), file=times)

@app.task
def pay() -> None: ...

@app.task(name=os.environ["CODE"], schedule=every("1s"), catch_up=os.environ.get("CATCH_UP", "all"))
def tick() -> None:
    note(os.environ["CODE"])
"""


def times(folder: Path, name: str) -> list[int]:
    return sorted(map(int, (folder / name).read_text().split())) if (folder / name).exists() else []


def until_it_fires(folder: Path, name: str) -> None:
    now_s = time.time()
    eventually(f"{name} fires", lambda: any(now_s < each < now_s + 600 for each in times(folder, name)))


def schedules(folder: Path) -> list[str]:
    return [row["name"] for row in oncekeeper(folder, "schedule", "list")["schedules"]]


def deploy_and_roll_back(folder: Path, start, stop) -> None:
    start("a", "old")
    until_it_fires(folder, "old")
    start("b", "new")
    until_it_fires(folder, "new")
    stop("a")
    start("a", "old")
    until_it_fires(folder, "new")
    assert schedules(folder) == ["shop.new"]

    stop("b")
    until_it_fires(folder, "old")
    assert schedules(folder) == ["shop.old"]
    start("b", "new")
    until_it_fires(folder, "new")
    stop("a")
    start("a", "new")
    start("c", "new")  # the tasks in the partitions of old code have waited for this
    last = times(folder, "new")[-1]

    def gaps() -> set[int]:
        return {later - earlier for earlier, later in pairwise(times(folder, "new")) if later <= last}

    eventually("each time has run once", lambda: gaps() == {1})


def test_containers_lose_no_firing_in_a_deploy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "shop.py").write_text(APP)
    with (
        running_postgres() as port,
        ContainerProcesses(url_of(port), "shop:app", tmp_path, tmp_path / "c") as all_,
    ):
        monkeypatch.setenv("ONCEKEEPER_CLUSTER", url_of(port))

        def start(name: str, code: str) -> None:
            all_.start(name, env={"CODE": code})
            all_.wait_up(name)

        deploy_and_roll_back(tmp_path, start, all_.stop)


def test_remote_workers_lose_no_firing_in_a_deploy(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(APP)
    with ExitStack() as stack:
        oncekeeper(tmp_path, "cluster", "up", "--detach", "--nodes", "1", "--coordinate-only")
        stack.callback(oncekeeper, tmp_path, "cluster", "down")
        workers = {name: stack.enter_context(ExitStack()) for name in "abc"}

        def count() -> int:
            return len(oncekeeper(tmp_path, "workers")["workers"])

        def start(name: str, code: str) -> None:
            before = count()
            environment = child_environment() | {"CODE": code}
            workers[name].enter_context(
                running(command("worker", "shop:app"), tmp_path, environment, signal.SIGTERM)
            )
            eventually("the worker is there", lambda: count() > before)

        deploy_and_roll_back(tmp_path, start, lambda name: workers[name].close())


def test_nodes_lose_no_firing_in_a_deploy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "shop.py").write_text(APP)
    paths = os.pathsep.join(filter(None, (str(tmp_path), os.environ.get("PYTHONPATH"))))
    nodes = {"a": "n1", "b": "n2", "c": "n3"}
    with RealCluster(tmp_path, app="shop:app", env={"CODE": "old", "PYTHONPATH": paths}) as cluster:
        cluster.up()
        monkeypatch.setenv("ONCEKEEPER_CLUSTER", str(tmp_path / "data"))

        def start(name: str, code: str) -> None:
            if nodes[name] in cluster.running():
                cluster.stop(nodes[name])
            cluster.start(nodes[name], env={"CODE": code})
            cluster.wait_up()

        deploy_and_roll_back(tmp_path, start, lambda name: cluster.stop(nodes[name]))


def test_a_schedule_goes_on_after_the_clock_is_corrected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "shop.py").write_text(APP)
    monkeypatch.setenv("CODE", "tick")
    monkeypatch.setenv("CATCH_UP", "latest")
    clock = set_clock(tmp_path, monkeypatch, time.time())
    oncekeeper(tmp_path, "cluster", "up", "--detach", "--nodes", "1", "--app", "shop:app")
    try:
        until_it_fires(tmp_path, "tick")
        clock.tell(wall_ns=86_400 * 10**9)
        eventually("it fires too early", lambda: times(tmp_path, "tick")[-4:][0] > time.time() + 3600)
        clock.tell(wall_ns=0)
        until_it_fires(tmp_path, "tick")
        fired = times(tmp_path, "tick")
        assert len(fired) == len(set(fired))

        early = next(each for each in fired if each > time.time() + 3600)
        clock.tell(wall_ns=(early - 3) * 10**9 - time.time_ns())
        eventually("that time fires again", lambda: times(tmp_path, "tick").count(early + 1) == 2)
    finally:
        oncekeeper(tmp_path, "cluster", "down")
