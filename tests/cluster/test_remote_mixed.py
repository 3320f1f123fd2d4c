"""Remote workers with nodes that run tasks themselves, and with nodes that are too old for them."""

import subprocess
import sys
from pathlib import Path

import pytest

from oncekeeper.connection.discovery import http_token
from oncekeeper.node.cluster.directory import read_secret
from oncekeeper.raft.ledger.leases import LEASES_SINCE
from tests.support import mixed_suite
from tests.support.faulted_cluster import APP, faulted_cluster
from tests.support.releases import LAST, Installation, build_wheel

pytestmark = pytest.mark.nightly


def test_workers_get_what_the_nodes_have_no_room_for(tmp_path):
    mixed_suite.workers_get_what_the_nodes_have_no_room_for(tmp_path)


def test_workers_serve_the_queue_that_the_nodes_leave_out(tmp_path):
    mixed_suite.workers_serve_the_queue_that_the_nodes_leave_out(tmp_path)


def test_a_worker_says_that_the_ledger_is_held_at_an_older_version(tmp_path):
    with faulted_cluster(tmp_path, APP, nodes=1, ledger_version_max=LEASES_SINCE - 1) as cluster:
        cluster.start_nodes()
        cluster.start_worker("early")
        assert cluster.workers.ended("early") == 1
        assert "`oncekeeper cluster upgrade --finish`" in cluster.workers.log_text("early").splitlines()[-1]


def test_a_worker_says_that_the_nodes_are_of_the_last_release(tmp_path):
    old = Installation(tmp_path)
    old.install(build_wheel(LAST, tmp_path))
    (old.project / "shop.py").write_text(
        "from oncekeeper import App\napp = App('shop')\n@app.task\ndef pay() -> None: ...\n"
    )
    old.says("cluster", "up", "--detach", "--nodes", "1", "--app", "shop:app")
    try:
        as_admin = dict(line.split("=", 1) for line in old.says("cluster", "env").splitlines())
        as_admin["ONCEKEEPER_TOKEN"] = http_token(read_secret(old.project / "oncekeeper-data"))
        for variables in ({}, as_admin):  # without them, it makes a worker's token from the data directory
            ended = subprocess.run(
                [Path(sys.executable).with_name("oncekeeper"), "worker", "shop:app"],
                cwd=old.project,
                env=old.environment | variables,
                capture_output=True,
                text=True,
                timeout=100,
                check=False,
            )
            assert ended.returncode == 1
            (said,) = ended.stderr.splitlines()
            assert "a release that has no remote workers" in said
    finally:
        old.says("cluster", "down")
