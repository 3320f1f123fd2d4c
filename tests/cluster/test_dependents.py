"""A node that dies between tasks that wait for each other loses and doubles none."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.dependents_suite import kill_a_handler_that_submits, kill_between_dependents
from tests.support.postgres import running_postgres
from tests.support.real_cluster import RealCluster
from tests.support.real_postgres import PostgresCluster, log_url

pytestmark = pytest.mark.nightly


def test_dependents_and_submits_of_handlers_survive_kills_on_the_embedded_log(tmp_path: Path) -> None:
    with RealCluster(tmp_path, nodes=1) as cluster:
        cluster.up()
        kill_between_dependents(cluster, 200)
        kill_a_handler_that_submits(cluster)


def test_dependents_and_submits_of_handlers_survive_kills_on_postgresql(tmp_path: Path) -> None:
    with running_postgres() as port, PostgresCluster(tmp_path, log_url(port), nodes=1) as cluster:
        cluster.up()
        kill_between_dependents(cluster, 60)
        kill_a_handler_that_submits(cluster)
