"""The lines of values in a cluster that encrypts its tasks, and in one that is restored from a backup."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from tests.support.cli_shop import oncekeeper
from tests.support.real_cluster import RealCluster
from tests.support.real_postgres import cluster_on
from tests.support.value_stage import APP, SECRET, staged
from tests.support.values_suite import submit_in_turns

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]


def commands(cluster: RealCluster) -> list[str]:
    """Returns the words of the commands that `attention` advises."""
    return [word for need in cluster.cli("attention")["needs"] for word in need["command"].split()]


def test_the_rules_hold_for_encrypted_tasks_and_no_file_shows_a_value(tmp_path: Path) -> None:
    oncekeeper(tmp_path, "keys", "new", "ring")
    cluster = RealCluster(tmp_path, app=APP, log_settings={"encryption_keys": f"file:{tmp_path / 'ring'}"})
    account = f"{SECRET}-held"
    with staged(cluster) as stage:
        (dead,) = stage.submit("deposit", [account], mishap="die")
        submit_in_turns(stage, [account], 4, 50)
        with stage.load():
            stage.progress(60)
            with stage.without("kill", *cluster.nodes):
                pass
            stage.progress(60)
        eventually("it is dead", lambda: dead.status() == "dead")
        assert stage.effects(account) == 0
        eventually("attention names the task that holds the line", lambda: dead.id in commands(cluster), 60)
        stage.open(account)
        dead.retry()
        stage.check()
    files = [path for path in cluster.cluster.dir.rglob("*") if path.is_file()]
    assert any(b"bank.deposit" in path.read_bytes() for path in files)
    assert [path for path in files if SECRET.encode() in path.read_bytes()] == []


@pytest.mark.parametrize("log", ["embedded", "postgresql"])
def test_lines_go_on_in_order_after_a_restore(tmp_path: Path, log: str) -> None:
    """The lines have moved on since the backup. A log in PostgreSQL stays as it is."""
    with cluster_on(log, tmp_path, app=APP, nodes=1) as cluster, staged(cluster) as stage:
        moved = ["ends", "moves"]
        stage.submit("deposit", [*moved, "stays"], mishap="wait")
        stage.submit("rebuild", ["ends", "stays"] * 5, mishap="wait")
        submit_in_turns(stage, [*moved, "stays"], 2, 20)
        stage.submit("deposit", ["moves"] * 100)
        stage.submit("export", ["stays"] * 50, mishap="wait")
        stage.submit("index", ["ends"] * 5)
        eventually("the first tasks run", lambda: stage.starts("stays") == 4)
        cluster.cli("backup", "create", str(tmp_path / "backup"))
        stage.open("ends")
        stage.wait_effects(43, "ends")
        stage.open("moves")
        stage.wait_effects(5, "moves")
        cluster.kill("n1")

        shutil.rmtree(cluster.cluster.dir)
        cluster.cli("backup", "restore", str(tmp_path / "backup"))
        cluster.up()
        submit_in_turns(stage, [*moved, "stays"], 2, 5)
        stage.submit("index", ["ends"] * 5)
        stage.open("stays")
        stage.check(troubled=("n1",))
