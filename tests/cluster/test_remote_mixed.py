"""Remote workers with nodes that run tasks themselves, and with nodes that are too old for them."""

import subprocess
import sys
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.connection.discovery import http_token
from oncekeeper.node.cluster.directory import read_secret
from oncekeeper.raft.ledger.leases import LEASES_SINCE
from tests.support import mixed_suite
from tests.support.programs import run_program
from tests.support.releases import LAST, SECOND, TODAY, Installation, build_wheel
from tests.support.remote_cluster import remote_cluster

pytestmark = pytest.mark.nightly


def test_workers_get_what_the_nodes_have_no_room_for(tmp_path):
    mixed_suite.workers_get_what_the_nodes_have_no_room_for(tmp_path)


def test_workers_serve_the_queue_that_the_nodes_leave_out(tmp_path):
    mixed_suite.workers_serve_the_queue_that_the_nodes_leave_out(tmp_path)


def test_a_worker_says_that_the_ledger_is_held_at_an_older_version(tmp_path):
    with remote_cluster(
        tmp_path, coordinate_only=False, nodes=1, ledger_version_max=LEASES_SINCE - 1
    ) as cluster:
        cluster.start_worker("early")
        assert cluster.workers.ended("early") == 1
        assert "`oncekeeper cluster upgrade --finish`" in cluster.workers.log_text("early").splitlines()[-1]


def test_a_worker_says_that_the_nodes_are_of_a_release_without_workers(tmp_path):
    old = Installation(tmp_path)
    old.install(build_wheel(SECOND, tmp_path))
    (old.project / "shop.py").write_text(
        "from oncekeeper import App\napp = App('shop')\n@app.task\ndef pay() -> None: ...\n"
    )
    old.says("cluster", "up", "--detach", "--nodes", "1", "--app", "shop:app")
    try:
        as_admin = dict(line.split("=", 1) for line in old.says("cluster", "env").splitlines())
        as_admin["ONCEKEEPER_TOKEN"] = http_token(read_secret(old.project / "oncekeeper-data"))
        for variables in ({}, as_admin):  # without them, it makes a worker's token from the data directory
            ended = run_program(
                [Path(sys.executable).with_name("oncekeeper"), "worker", "shop:app"],
                cwd=old.project,
                env=old.environment | variables,
                timeout=100,
                expect=1,
            )
            (said,) = ended.stderr.splitlines()
            assert "a release that has no remote workers" in said
    finally:
        old.says("cluster", "down")


SHOP = """
from oncekeeper import App
app = App("shop")
@app.task(per="account", ordered=True, keep_result=True)
def pay(account: str, number: int, text: str = "") -> int:
    with open("paid.txt", "a") as paid:
        print(number, file=paid)
    if number < 3:
        pay.submit(account, number + 1)
    return number
"""


@pytest.mark.parametrize(("of_nodes", "of_worker"), [(LAST, TODAY), (TODAY, LAST)])
def test_nodes_and_workers_may_be_upgraded_in_any_order(tmp_path, of_nodes, of_worker):
    def installed(release):
        (tmp_path / release).mkdir()
        machine = Installation(tmp_path / release)
        machine.install(build_wheel(release, tmp_path / release))
        return machine

    nodes = installed(of_nodes)
    far = installed(of_worker)
    (far.project / "shop.py").write_text(SHOP)
    nodes.says("cluster", "up", "--detach", "--nodes", "1", "--coordinate-only")
    try:
        far.environment |= (
            line.split("=", 1) for line in nodes.says("cluster", "env", "--role", "worker").split()
        )
        command = [far.python.with_name("oncekeeper"), "worker", "shop:app"]
        with subprocess.Popen(command, cwd=far.project, env=far.environment) as worker:
            try:
                eventually("the worker is there", lambda: bool(nodes.ask("workers")["workers"]))
                submit = "from shop import pay; print(pay.submit('ann', 1, 'x' * 500_000).result(60))"
                assert far.run(far.python, "-c", submit) == "1\n"
                eventually("all are executed", lambda: nodes.ask("status")["tasks"]["executed"] == 3)
            finally:
                worker.terminate()
    finally:
        nodes.says("cluster", "down")
    assert (worker.returncode, (far.project / "paid.txt").read_text().split()) == (0, ["1", "2", "3"])
