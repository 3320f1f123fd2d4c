"""The last release is upgraded on Kafka, while it runs tasks and workflows."""

from __future__ import annotations

import pytest

from oncekeeper.raft.ledger.versions import NEWEST
from tests.cluster.test_releases import Shop, shop, wheel_of
from tests.support.releases import LAST, TODAY
from tests.support.remote_cluster import remote_cluster

__all__ = ["shop", "wheel_of"]

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]


def test_old_and_new_nodes_work_together_and_each_task_takes_effect_once(kafka, prefix, shop: Shop) -> None:
    shop.start(LAST, "--log", f"kafka://{kafka.bootstrap()}/{prefix}", "--partitions", "3")
    shop.change_to(TODAY)
    shop.start_program("new")
    shop.kill("n2")  # it comes back with the new release
    assert len(set(shop.each("build"))) == 2
    shop.says("cluster", "upgrade")
    shop.finish()
    assert shop.each("ledger_version") == [NEWEST] * 3
    shop.count_effects()


def test_a_remote_worker_that_would_not_find_held_submits_is_refused(kafka, prefix, tmp_path) -> None:
    (named_old := tmp_path / "path/oncekeeper-0.3.0.dist-info").mkdir(parents=True)
    (named_old / "METADATA").write_text("Metadata-Version: 2.1\nName: oncekeeper\nVersion: 0.3.0\n")
    log = {"log": f"kafka://{kafka.bootstrap()}/{prefix}", "partitions": 1}
    with remote_cluster(tmp_path / "cluster", log, nodes=1) as cluster:
        cluster.start_worker("old", env={"PYTHONPATH": str(named_old.parent)})
        cluster.start_worker("new")
        cluster.wait_logged("old", "too old for this cluster")
        cluster.submit("gated", [1])
        cluster.open([1])
        cluster.all_once([1])
        assert cluster.effects([1]) == {1: ["new"]}
