"""Ordinary tests, on clusters that have lived for a year."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.aging import key_of
from oncekeeper.chaos.harness.waiting import eventually
from tests.support import flows_suite, value_stage
from tests.support.aged_cluster import AGE, AgedCluster
from tests.support.dependents_suite import kill_a_handler_that_submits, kill_between_dependents
from tests.support.values_suite import (  # noqa: F401
    test_accounts_keep_their_order_when_a_node_is_killed,
    test_submits_behind_a_running_task_are_merged_and_their_handles_end_with_one_run,
)

pytestmark = pytest.mark.nightly
OFTEN = {"journal_entries_max": 100}


@pytest.fixture(scope="module")
def stage(tmp_path_factory: pytest.TempPathFactory) -> Iterator[value_stage.Stage]:
    cluster = AgedCluster(tmp_path_factory.mktemp("values"), app=value_stage.APP, settings=OFTEN)
    with value_stage.staged(cluster) as running:
        assert cluster.origin
        yield running


def test_dependents_and_submits_of_handlers_survive_kills(tmp_path: Path) -> None:
    with AgedCluster(tmp_path, nodes=1) as cluster:
        cluster.up()
        kill_between_dependents(cluster, 200)
        kill_a_handler_that_submits(cluster)


def test_no_dependent_of_a_flow_starts_early_when_nodes_are_killed(tmp_path: Path) -> None:
    with AgedCluster(tmp_path, nodes=1, app=flows_suite.APP, settings=OFTEN) as cluster:
        flows_suite.start(cluster)
        flows_suite.wait_behind_a_merge(cluster, kills=True)
        flows_suite.kill_during_flows(cluster, 40, kills=2)


def test_a_node_without_its_store_learns_the_year_and_only_forgotten_keys_run_again(tmp_path: Path) -> None:
    with AgedCluster(tmp_path, settings={"keys_keep_ms": "50d"}) as cluster:
        shutil.rmtree(cluster.cluster.node_dir("n3") / "raft/journal")
        cluster.up()

        def metrics() -> dict[str, float]:
            return cluster.api("n3").get("/v1/snapshot")

        eventually("the setting counts", lambda: metrics()["ledger_keys_kept_seconds"] == 50 * 86_400)
        assert (
            AGE.keys < metrics()["ledger_keys"] < metrics()["ledger_bytes"] < metrics()["memory_limit_bytes"]
        )
        known = [
            cluster.client.send("real.once", [b'{"name": "known"}'], keys=[key_of(days)]) for days in (1, 34)
        ]
        forgotten = [cluster.submit(key=key_of(days)) for days in (65, 365)]  # 50 days, and a quarter
        cluster.wait_idle(committed=True)
        assert [cluster.effects_of(ids) for ids in (*known, *forgotten)] == [[0], [0], [1], [1]]
