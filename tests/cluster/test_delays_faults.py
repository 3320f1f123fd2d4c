"""Delayed tasks and schedules under faults: tests/support/delay_faults_suite.py."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support import delay_faults_suite as suite
from tests.support.delay_faults_suite import *  # noqa: F403
from tests.support.delay_stage import APP, Stage, staged
from tests.support.real_postgres import cluster_on

pytestmark = pytest.mark.nightly

ON_POSTGRESQL = {
    (suite.test_clocks_that_are_set_back_an_hour_make_late_and_never_early_and_go_by_the_new_time, ""),
    (suite.test_what_falls_due_while_its_owner_is_cut_off_is_run_by_the_others_and_once, "follower"),
    (suite.test_a_reschedule_that_races_with_the_due_time_tells_the_truth, ""),
    (suite.test_a_node_that_dies_in_the_midst_of_reschedules_leaves_tasks_that_run_once, "leader"),
}
"""Tests and roles. `make nightly` runs the others on the embedded log."""


def is_for_search(test: object, stage: str, role: str = "", **_: object) -> bool:
    return (stage == "postgresql") != ((test, role) in ON_POSTGRESQL)


@pytest.fixture(scope="module", params=["embedded", "postgresql"])
def stage(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stage]:
    folder = tmp_path_factory.mktemp("faults")
    with cluster_on(request.param, folder, app=APP) as cluster, staged(cluster, folder) as running:
        yield running
