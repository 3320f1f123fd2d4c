"""Programs that submit as real ones do: on threads, in forked workers, as daemons, at their exit; and while their
cluster is restarted, restored and made anew.

What must hold in all of them: each acknowledged submit is one task, which runs once, with its own body.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from http.client import HTTPConnection
from pathlib import Path

import pytest
from msgspec.structs import replace

from oncekeeper import Client, KeyConflict
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.dedup.ids import parse_id
from tests.support.programs import ROOT
from tests.support.real_cluster import RealCluster

Told = list[tuple[str, str]]  # (id, name) of acknowledged tasks


@contextmanager
def running(cluster: RealCluster, *command: str, fd: int = -1) -> Iterator[subprocess.Popen[str]]:
    """A Python program that submits to ``cluster``. It ends when its standard input is closed, or by SIGTERM."""
    with subprocess.Popen(
        [sys.executable, "-m", *command],
        cwd=ROOT,
        env={**os.environ, **cluster.environment, "ONCEKEEPER_CLUSTER": str(cluster.cluster.dir)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        pass_fds=[fd] if fd >= 0 else [],
    ) as process:
        try:
            yield process
        finally:
            process.terminate()


def ask(program: subprocess.Popen[str]) -> object:
    assert program.stdin is not None
    assert program.stdout is not None
    program.stdin.write("submit\n")
    program.stdin.flush()
    return json.loads(program.stdout.readline())


def judge(cluster: RealCluster, told: Told, effects_before: int = 0) -> None:
    assert len({task_id for task_id, _ in told}) == len(told), "two tasks were given one id"
    with Client(cluster.cluster.dir) as client:
        results = [(task_id, client.result(parse_id(task_id), 30)) for task_id, _ in told]
    assert results == [tuple(each) for each in told]
    effects = Counter(task_id for task_id, _, _ in cluster.sink.read()[effects_before:])
    assert [effects[task_id] for task_id, _ in told] == [1] * len(told)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealCluster]:
    with RealCluster(tmp_path_factory.mktemp("programs"), nodes=1) as made:
        made.up()
        yield made


@pytest.mark.parametrize("kind", ["threads", "forks", "at_exit"])
def test_each_acknowledged_submit_is_one_task_with_its_own_body(cluster: RealCluster, kind: str) -> None:
    with running(cluster, "tests.support.client_programs", kind) as program:
        assert program.stdout is not None
        told = json.loads(program.stdout.readline())
    assert len(told) >= 90
    judge(cluster, told)


def test_customers_of_a_preloaded_web_server_get_a_task_each(cluster: RealCluster) -> None:
    with socket.create_server(("127.0.0.1", 0), backlog=128) as listening:
        port = listening.getsockname()[1]
        server = ["--preload", "--workers=4", "--threads=8", f"--bind=fd://{listening.fileno()}"]

        def buy(number: int) -> tuple[str, str]:
            shop = HTTPConnection("127.0.0.1", port, timeout=60)
            shop.request("GET", f"/order-{number}")
            task_id, name = json.loads(shop.getresponse().read())
            shop.close()
            assert name == f"order-{number}"
            return task_id, name

        fd = listening.fileno()
        with (
            running(cluster, "gunicorn", *server, "tests.support.client_web:application", fd=fd),
            ThreadPoolExecutor(64) as customers,
        ):
            told = list(customers.map(buy, range(128)))
    judge(cluster, told)


@pytest.mark.nightly
def test_programs_outlive_a_restart_and_a_restore_of_their_cluster(tmp_path: Path) -> None:
    backup = tmp_path / "backup"
    with RealCluster(tmp_path / "first", nodes=1, data=tmp_path / "data") as cluster, ExitStack() as stack:
        cluster.up()
        programs = [
            stack.enter_context(running(cluster, "tests.support.client_programs", kind))
            for kind in ("plain", "daemon", "unseen")
        ]

        def all_submit() -> None:
            before = len(cluster.sink.read())
            told = [ask(program) for program in programs]
            assert all(isinstance(each, list) for each in told), told
            judge(cluster, [tuple(task) for each in told for task in each], before)

        all_submit()
        cluster.stop()
        shutil.copytree(cluster.cluster.dir, backup)
        cluster.up()
        all_submit()

        cluster.stop()
        shutil.rmtree(cluster.cluster.dir)
        shutil.copytree(backup, cluster.cluster.dir)
        cluster.up()
        all_submit()

        cluster.stop()
        shutil.rmtree(cluster.cluster.dir)
        with RealCluster(tmp_path / "second", nodes=1, data=tmp_path / "data") as other:
            other.up()
            plain, daemon, unseen = (str(ask(program)) for program in programs)
            assert "belongs to another cluster" in plain
            assert "belongs to another cluster" in daemon
            assert "ClusterUnreachable" in unseen or "Refused" in unseen
            assert other.sink.read() == []


def by_http(cluster: RealCluster) -> Client:
    return Client(replace(cluster.client.cluster, directory=None, log=None), timeout_s=3600)


def submit_defaults_with_keys(cluster: RealCluster) -> None:
    short = {"name": "default"}
    spelled = {"name": "default", "wait": ""}
    with by_http(cluster) as client:
        first = client.submit("real.once", short, key="a", delay="1h")
        again = client.submit("real.once", spelled, key="a")
        assert (again.task_id, first.was_new, again.was_new) == (first.task_id, True, False)
        client.submit_many("real.once", [spelled, spelled, short], keys=["a", "b", "b"], delay="1h")
        client.request("POST", "/v1/tasks/check", json={"handler": "real.once", "body": short, "key": "b"})
        with pytest.raises(KeyConflict, match=r"key 'b'.*other arguments"):
            client.submit_many("real.once", [spelled, {"name": "other"}, short], keys=["a", "b", "c"])
        assert not client.has_key("c")


def test_a_default_that_is_written_out_is_no_conflict_over_http(cluster: RealCluster) -> None:
    submit_defaults_with_keys(cluster)


@pytest.mark.nightly
def test_a_remote_worker_compares_the_arguments_of_a_key_too(tmp_path: Path) -> None:
    with RealCluster(tmp_path, nodes=1, is_remote=True) as cluster:
        cluster.up()
        submit_defaults_with_keys(cluster)


@pytest.mark.nightly
def test_submits_by_http_go_on_while_their_node_is_paused_and_run_once(tmp_path: Path) -> None:
    with RealCluster(tmp_path) as cluster:
        cluster.up()
        with by_http(cluster) as busy, by_http(cluster) as calm:
            # The busy one gets a WebSocket.
            tasks = [client.submit("real.once", {"name": cluster.name()}) for client in [calm] + [busy] * 20]
            eventually("they have run", lambda: cluster.executed() == len(tasks))
            cluster.pause("n1")
            tasks += [client.submit("real.once", {"name": cluster.name()}) for client in (busy, calm)]
            cluster.signal("n1", signal.SIGCONT)
            eventually("all have run", lambda: cluster.executed() == len(tasks))
        cluster.wait_committed()
        assert cluster.effects_of([task.task_id for task in tasks]) == [1] * len(tasks)
