"""What needs tests of its own on remote workers. Most suites run there by a parameter (tests/support/places.py)."""

from __future__ import annotations

import shutil
import socket
import sys
import uuid
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from oncekeeper import Client
from oncekeeper.chaos.harness.waiting import WAIT_S, eventually
from tests.support.cli_shop import oncekeeper
from tests.support.foreign_code import c_library
from tests.support.places import cluster_up, remote_workers
from tests.support.recorder import write_module

pytestmark = pytest.mark.nightly

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
LIMITED = """
import asyncio, os, time

from oncekeeper import App, current_worker
from recorder import record, wait_for_file

app = App("limited", threads=2, processes=3, on_doubt="hold", ttr="5m")


def run(kind: str) -> None:
    record(kind, "+" + os.environ["WORKER"])
    wait_for_file(f"{kind} go")
    time.sleep(0.05)
    record(kind, "-" + os.environ["WORKER"])


@app.task(length="long")
def threaded() -> None:
    run("threaded")


@app.task(length="long", isolate=True)
def isolated() -> None:
    run("isolated")


@app.task(length="long", concurrency=3)
async def shared() -> None:
    await asyncio.to_thread(run, "shared")


@app.task(keep_result=True)
def where() -> list[object]:
    return [current_worker().node, current_worker().is_first]


@app.task(kind="pulled")
def fetched(number: int) -> int: ...
"""


@pytest.fixture
def client(tmp_path: Path) -> Iterator[Client]:
    """Of a node that has no application, and has never had a worker."""
    with cluster_up(tmp_path, "", "--nodes", "1"), Client(tmp_path / "oncekeeper-data") as found:
        yield found


def letters(folder: Path) -> list[str]:
    return sorted(each.read_text() for each in folder.rglob("*.letter"))


def test_a_handler_in_c_runs(client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    shutil.copy(EXAMPLES / "native/letters.py", tmp_path)
    c_library(EXAMPLES / "native/post.c", tmp_path / "libpost.so")
    with remote_workers(tmp_path, "letters:app", 1):
        assert client.submit("letters.send", {"to": "ann"}).result(WAIT_S) == "sent"
    assert letters(tmp_path) == ["Dear ann\n"]


def test_a_program_runs_the_tasks_in_place_of_pythons_workers(
    client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    program = tmp_path / "worker.py"
    program.write_text(f"#!{sys.executable}\n{(EXAMPLES / 'worker/worker.py').read_text()}")
    program.chmod(0o755)
    with remote_workers(tmp_path, "letters:app", 1, "--program", "worker.py"):
        assert client.submit("letters.send", {"to": "ann"}).result(WAIT_S) == "sent"
        oncekeeper(tmp_path, "wait", "--idle", "--timeout", "60")
    assert letters(tmp_path) == ["Dear ann\n"]


def peaks(lines: list[str]) -> Counter[str]:
    """Returns how many tasks ran at once at most: in each worker, and in "all"."""
    running = Counter[str]()
    found = Counter[str]()
    for line in lines:
        for where in (line[1:], "all"):
            running[where] += 1 if line[0] == "+" else -1
        found |= running
    return found


def test_threads_and_processes_count_for_each_worker_and_concurrency_for_all(tmp_path: Path) -> None:
    write_module(tmp_path, "limited", LIMITED)
    with cluster_up(tmp_path, "") as workers, Client(tmp_path / "oncekeeper-data") as client:
        for name in "ab":
            workers.start(name, app="limited:app", env={"WORKER": name})
        workers.wait_connected()
        found = {}
        for kind, at_once in (("threaded", 4), ("isolated", 6), ("shared", 3)):
            (notes := tmp_path / kind).touch()
            handles = client.submit_many(f"limited.{kind}", [{}] * 24)
            eventually("all slots are taken", lambda: notes.read_text().count("+") >= at_once)  # noqa: B023
            (tmp_path / f"{kind} go").touch()
            assert [handle.result(WAIT_S) for handle in handles] == [None] * 24
            assert notes.read_text().count("-") == 24
            found[kind] = peaks(notes.read_text().split())
        assert client.submit("limited.where", {}).result(WAIT_S) == [socket.gethostname(), True]
    assert found.pop("shared")["all"] == 3
    assert found == {"threaded": {"a": 2, "b": 2, "all": 4}, "isolated": {"a": 3, "b": 3, "all": 6}}


def test_programs_pull_the_tasks_that_a_worker_has_once_declared(client: Client, tmp_path: Path) -> None:
    write_module(tmp_path, "limited", LIMITED)
    with remote_workers(tmp_path, "limited:app", 1) as workers:
        assert workers.stop("w1") == [0]
    oncekeeper(tmp_path, "cluster", "down")
    oncekeeper(tmp_path, "cluster", "up", "--detach")

    handle = client.submit("limited.fetched", {"number": 7})
    asked = {"handlers": ["limited.fetched"], "request": str(uuid.uuid4()), "tasks_max": 5, "wait_ms": 1000}
    (task,) = eventually("it is fetched", lambda: client.request("POST", "/v1/pull", json=asked)["tasks"])
    answer = {"task": task["task"], "fence": task["fence"], "ended": "done", "result": 14}
    assert client.request("POST", "/v1/pull/answers", json={"answers": [answer]})["late"] == []
    assert (task["arguments"], handle.result(WAIT_S)) == ({"number": 7}, 14)
