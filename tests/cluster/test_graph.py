"""The graph of a task shows the links that the application has really made, from whichever task it begins."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.graph_suite import APP, check_graphs
from tests.support.postgres import running_postgres
from tests.support.real_cluster import RealCluster
from tests.support.real_postgres import PostgresCluster, log_url

pytestmark = pytest.mark.nightly


def test_graphs_are_true_on_the_embedded_log(tmp_path: Path) -> None:
    with RealCluster(tmp_path, nodes=1, app=APP) as cluster:
        check_graphs(cluster, 1200)


def test_graphs_are_true_on_postgresql_with_three_nodes(tmp_path: Path) -> None:
    with running_postgres() as port, PostgresCluster(tmp_path, log_url(port), app=APP) as cluster:
        check_graphs(cluster, 300)
