"""A node that a service manager stops: what ends within the drain time is done, once, and nobody is asked.

Each service manager does it in its own way. systemd sends SIGTERM to all processes of a service at once, unless it
is told otherwise; others send it to the main process, or again and again; and all send SIGKILL in the end.
"""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from oncekeeper import Client
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.dedup.ids import Ids, ids_of
from oncekeeper.raft.ledger.versions import NEWEST
from tests.support.cli_shop import command, oncekeeper
from tests.support.places import cluster_up
from tests.support.real_cluster import RealCluster
from tests.support.recorder import lines, write_module


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealCluster]:
    # Longer than any test waits: what is released ends within the drain time, also on a slow machine.
    settings = {"drain_ms_max": 120_000}
    with RealCluster(tmp_path_factory.mktemp("stops"), nodes=1, settings=settings) as running:
        running.start()
        yield running


def begin(cluster: RealCluster) -> Ids:
    """Starts tasks in each kind of worker that run until they are released. In doubt, they ask a person."""
    cluster.wait_up()
    batches = [
        cluster.submit(handler, count=count, wait="before")
        for handler, count in (("careful", 4), ("careful_cpu", 1), ("careful_async", 4))
    ]
    ids = Ids(tuple(run for batch in batches for run in batch.runs))
    for task_id in ids:
        cluster.caught(task_id)
    return ids


def send(cluster: RealCluster, number: signal.Signals, *, to_all: bool) -> None:
    main = psutil.Process(cluster.pid("n1"))
    for process in [main, *(main.children(recursive=True) if to_all else ())]:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(number)


def drains(cluster: RealCluster) -> bool:
    return not cluster.api().get("/v1/node")["takes_work"]


def endings(cluster: RealCluster, ids: Ids) -> list[list[str]]:
    """How each attempt of each task ended, in the node's own words."""
    stories = [cluster.api().get(f"/v1/tasks/{task_id}") for task_id in ids]
    return [[each["ending"] for each in story["attempts"]] for story in stories]


@pytest.mark.parametrize(
    ("to_all", "times"),
    [pytest.param(False, 1, marks=pytest.mark.nightly), (True, 2)],
    ids=["to the main process", "to all processes, twice"],
)
def test_what_runs_at_a_sigterm_is_done(cluster: RealCluster, to_all: bool, times: int) -> None:
    ids = begin(cluster)
    for _ in range(times):
        send(cluster, signal.SIGTERM, to_all=to_all)
        eventually("the node drains", lambda: drains(cluster))
    for task_id in ids:
        cluster.release(task_id)
    assert cluster.ended() == {"n1": 0}
    cluster.start()
    cluster.check()
    assert cluster.effects_of(ids) == [1] * len(ids)
    assert endings(cluster, ids) == [["done"]] * len(ids)


@pytest.mark.nightly
def test_after_a_sigkill_in_the_drain_a_person_is_asked_only_for_what_still_ran(cluster: RealCluster) -> None:
    ids = begin(cluster)
    *ended, stuck = ids
    send(cluster, signal.SIGTERM, to_all=True)
    eventually("the node drains", lambda: drains(cluster))
    for task_id in ended:
        cluster.release(task_id)
    eventually("they are done", lambda: {cluster.state(task_id) for task_id in ended} == {"executed"})
    send(cluster, signal.SIGKILL, to_all=True)
    assert cluster.ended() == {"n1": -signal.SIGKILL}
    cluster.start()
    cluster.check(open_suspects=True)
    assert [cluster.state(task_id) for task_id in ids] == ["executed"] * len(ended) + ["suspect"]
    assert cluster.effects_of(ids) == [1] * len(ended) + [0]
    cluster.cli("suspect", "rule", str(stuck), "--not-executed", "--reason", "it was still waiting")
    cluster.release(stuck)
    cluster.check()
    assert cluster.effects_of(ids) == [1] * len(ids)


def test_a_running_task_is_stopped_without_harm_to_its_neighbours(cluster: RealCluster) -> None:
    ids = list(begin(cluster))
    thread, cpu, coroutine = stopped = ids[0], ids[4], ids[5]
    others = [task_id for task_id in ids if task_id not in stopped]
    # The ledger gets its newest version when no earlier session can live any more, and these live for 20 s.
    eventually("the newest rules hold", lambda: cluster.api().get("/v1/node")["ledger_version"] == NEWEST)
    # A CPU worker runs one task at a time, so it is killed at once. The I/O worker lives on for its other tasks,
    # and reports a stopped one when it is sure that it has ended, which may be after the answer.
    states = [cluster.client.cancel(task_id, running=True) for task_id in stopped]
    assert set(states) <= {"running", "suspect"}
    eventually("the CPU worker is killed", lambda: cluster.state(cpu) == "suspect")
    assert {cluster.state(each) for each in others} == {"running"}
    for task_id in others:
        cluster.release(task_id)
    eventually("they are in doubt", lambda: {cluster.state(each) for each in stopped} == {"suspect"})
    eventually("the others are done", lambda: {cluster.state(each) for each in others} == {"executed"})
    assert cluster.effects_of([*others, *stopped]) == [1] * len(others) + [0] * len(stopped)
    for task_id in (thread, cpu, coroutine):
        cluster.cli("suspect", "rule", str(task_id), "--not-executed", "--reason", "it was still waiting")
        cluster.release(task_id)
    cluster.check()
    assert cluster.effects_of(ids_of(ids)) == [1] * len(ids)


@pytest.mark.nightly
def test_handlers_that_wait_for_their_children_do_not_hold_up_a_stop(tmp_path: Path) -> None:
    names = ("rerun", "retried")
    with RealCluster(tmp_path, nodes=1, app="tests.support.stopped_app:app") as cluster:
        cluster.up()
        tasks = [cluster.client.submit(f"stopped.{name}", {"name": name}) for name in names]
        eventually("both run", lambda: all((cluster.home / f"{name} runs").exists() for name in names))
        cluster.processes["n1"].terminate()
        eventually("it stops", lambda: "stopping" in cluster.log_text("n1"))
        (cluster.home / "stops").touch()
        assert cluster.stop() == {"n1": 0}

        cluster.up()
        assert [task.result(60) for task in tasks] == [None, None]
        assert [(cluster.home / f"{name} effects").read_text() for name in names] == ["child\n"] * 2


APP = """
from oncekeeper import App
from recorder import record, wait_for_file

app = App("long", ttr="none", retries=0)


@app.task
def export(name: str) -> None:
    record("effects", name)
    wait_for_file(name)
"""


@pytest.mark.nightly
@pytest.mark.parametrize("how", ["restart", "down"])
def test_a_node_that_stops_waits_for_them_and_leaves_the_rest_in_doubt(tmp_path: Path, how: str) -> None:
    write_module(tmp_path, "long", APP)
    data = tmp_path / "oncekeeper-data"
    names = ["cancelled", "endless", "ending"]
    with cluster_up(tmp_path, "long:app", drain_ms_max=10_000), Client(str(data)) as client:
        handles = [client.submit("long.export", {"name": name}) for name in names]
        eventually("all run", lambda: len(lines(tmp_path / "effects")) == 3)
        with subprocess.Popen(command("cluster", how), cwd=tmp_path) as stopping:
            eventually("it drains", lambda: not oncekeeper(tmp_path, "nodes")["nodes"][0]["takes_work"])
            (tmp_path / "ending").touch()
            handles[0].cancel(running=True)
        assert stopping.returncode == 0
        if how == "down":
            oncekeeper(tmp_path, "cluster", "up", "--detach")
        wanted = ["suspect", "suspect", "executed"]
        eventually("all have ended", lambda: [handle.status() for handle in handles] == wanted)
        stories = [str(oncekeeper(tmp_path, "why", handle.id)["story"]) for handle in handles]
        assert "stopped while it ran" in stories[0]
        assert "the node stopped" in stories[1]
    assert sorted(lines(tmp_path / "effects")) == sorted(names)
