"""Tasks that wait for other tasks or for whole flows, and their graphs, on real nodes that are killed."""

from pathlib import Path

import pytest

from tests.support import flows_suite, graph_suite
from tests.support.dependents_suite import kill_a_handler_that_submits, kill_between_dependents
from tests.support.real_postgres import cluster_on

pytestmark = pytest.mark.nightly
AS_AGED = pytest.mark.search  # tests/cluster/test_aged.py runs the same on the embedded log


@pytest.mark.parametrize(
    ("kind", "group_size"), [pytest.param("embedded", 200, marks=AS_AGED), ("postgresql", 60)]
)
def test_dependents_and_submits_of_handlers_survive_kills(tmp_path: Path, kind: str, group_size: int) -> None:
    with cluster_on(kind, tmp_path, nodes=1) as cluster:
        cluster.up()
        kill_between_dependents(cluster, group_size)
        kill_a_handler_that_submits(cluster)


@pytest.mark.parametrize(
    ("kind", "kills"), [pytest.param("embedded", 3, marks=AS_AGED), ("postgresql", 2), ("remote", 2)]
)
def test_no_dependent_of_a_flow_starts_early_after_a_failure_or_a_kill(tmp_path: Path, kind: str, kills: int):
    with cluster_on(kind, tmp_path, nodes=1, app=flows_suite.APP) as cluster:
        flows_suite.start(cluster)
        flows_suite.wait_and_explain(cluster)
        flows_suite.wait_behind_a_merge(cluster, kills=kind != "remote")
        flows_suite.kill_during_flows(cluster, 30 * kills, kills)


@pytest.mark.parametrize(("kind", "nodes", "photos"), [("embedded", 1, 1200), ("postgresql", 3, 300)])
def test_a_graph_shows_the_links_that_were_really_made(tmp_path: Path, kind: str, nodes: int, photos: int):
    with cluster_on(kind, tmp_path, nodes=nodes, app=graph_suite.APP) as cluster:
        graph_suite.check_graphs(cluster, photos)
