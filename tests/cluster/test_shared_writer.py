"""Single submits through the shared writer of a real cluster: fault 44 of docs/internals/invariants.md."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import shared_writer_suite as suite
from tests.support.real_cluster import RealCluster
from tests.support.real_postgres import cluster_on
from tests.support.searches import first

pytestmark = pytest.mark.nightly


@pytest.fixture
def cluster(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[RealCluster]:
    with cluster_on(request.param, tmp_path) as cluster:
        cluster.up()
        yield cluster


@pytest.mark.parametrize("cluster", first(1, ["postgresql", "embedded"]), indirect=True)
def test_each_task_takes_effect_once_though_the_writer_and_its_node_are_killed(cluster: RealCluster) -> None:
    suite.the_writer_and_its_node_are_killed(cluster)


@pytest.mark.parametrize("cluster", first(1, ["embedded", "postgresql"]), indirect=True)
def test_a_key_is_new_once_and_runs_once_though_programs_of_the_last_release_submit_it_too(
    cluster: RealCluster, tmp_path: Path
) -> None:
    suite.old_and_new_programs_submit_the_same_keys(cluster, tmp_path)
