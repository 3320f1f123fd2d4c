"""Bodies and results of many megabytes take every way through real nodes."""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.node.coordinator.base.settings import CoordinatorSettings
from tests.support.large_app import APP, PDF, send_in_all_ways
from tests.support.real_cluster import RealCluster
from tests.support.real_postgres import cluster_on

pytestmark = pytest.mark.nightly


def test_large_encrypted_tasks_take_every_way_through_a_node_on_the_embedded_log(tmp_path: Path) -> None:
    keys = tmp_path / "keys"
    keys.write_text(os.urandom(32).hex())
    keys.chmod(0o600)
    with RealCluster(tmp_path, app=APP, log_settings={"encryption_keys": f"file:{keys}"}) as cluster:
        send_in_all_ways(cluster)


def test_large_tasks_take_every_way_through_a_node_on_postgresql(tmp_path: Path) -> None:
    with cluster_on("postgresql", tmp_path, nodes=1, app=APP) as cluster:
        send_in_all_ways(cluster)


def peak_bytes(pid: int) -> int:
    found = re.search(r"VmHWM:\s*(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    assert found is not None
    return int(found[1]) << 10


def test_a_backlog_of_large_tasks_stays_on_the_disk_and_a_small_task_passes_it(tmp_path: Path) -> None:
    count = 160  # 800 MB, well above the bound below
    with RealCluster(tmp_path, nodes=1, app=APP) as cluster:
        cluster.up()
        pid = cluster.processes["n1"].pid
        before = peak_bytes(pid)
        for number in range(count):
            cluster.client.submit("large.archive", {"number": number, "pdf": PDF})
        # One in each partition, so the node has come past all large tasks when these have run.
        small = [cluster.client.submit("large.mail", {"way": "small", "pdf": ""}) for _ in range(48)]
        assert [each.result(timeout=120) for each in small] == [""] * len(small)
        (cluster.home / "archived").touch()
        (cluster.home / "open").touch()
        archived = cluster.home / "archived"
        eventually("all are archived", lambda: archived.read_text().count("\n") >= count, 600)
        cluster.wait_idle()
        assert peak_bytes(pid) - before < CoordinatorSettings("n1").bodies_bytes_max
        assert sorted(archived.read_text().splitlines()) == sorted(f"{each} True" for each in range(count))
