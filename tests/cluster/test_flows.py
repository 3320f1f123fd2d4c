"""A task that waits for a whole flow starts once, and after all of it, in real workers."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.flows_suite import (
    APP,
    kill_during_flows,
    make_tables,
    wait_and_explain,
    wait_behind_a_merge,
)
from tests.support.postgres import running_postgres
from tests.support.real_cluster import RealCluster
from tests.support.real_postgres import PostgresCluster, log_url

pytestmark = pytest.mark.nightly


def start(cluster: RealCluster) -> None:
    make_tables(cluster.home)
    cluster.up()


def test_a_failure_deep_in_a_flow_holds_back_its_dependents_and_is_named(tmp_path: Path) -> None:
    with RealCluster(tmp_path, nodes=1, app=APP) as cluster:
        start(cluster)
        wait_and_explain(cluster)
        wait_behind_a_merge(cluster)


def test_no_dependent_of_a_flow_starts_early_when_nodes_are_killed(tmp_path: Path) -> None:
    with RealCluster(tmp_path, nodes=1, app=APP) as cluster:
        start(cluster)
        wait_behind_a_merge(cluster, kills=True)
        kill_during_flows(cluster, 90, kills=3)


def test_flows_on_a_remote_worker(tmp_path: Path) -> None:
    with RealCluster(tmp_path, nodes=1, app=APP, is_remote=True) as cluster:
        start(cluster)
        wait_and_explain(cluster)
        kill_during_flows(cluster, 40, kills=2)


def test_flows_on_postgresql(tmp_path: Path) -> None:
    with running_postgres() as port, PostgresCluster(tmp_path, log_url(port), nodes=1, app=APP) as cluster:
        start(cluster)
        wait_and_explain(cluster)
        wait_behind_a_merge(cluster, kills=True)
        kill_during_flows(cluster, 60, kills=2)
