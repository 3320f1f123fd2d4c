"""The rules for values under faults: tests/support/values_suite.py."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support import values_suite as suite
from tests.support.real_postgres import cluster_on
from tests.support.value_stage import APP, Stage, staged
from tests.support.values_suite import *  # noqa: F403

pytestmark = pytest.mark.nightly

STAGES = {
    suite.test_accounts_keep_their_order_when_a_node_is_killed: ["embedded"],
    suite.test_tasks_that_come_after_the_first_of_their_account_keep_their_turn: ["remote"],
    suite.test_all_rules_hold_for_all_ways_of_submitting_while_nodes_come_and_go: ["postgresql"],
    suite.test_a_dead_letter_holds_a_long_line_in_the_store_and_no_other_until_it_is_retried: ["postgresql"],
    suite.test_a_new_owner_lets_no_task_overtake_those_that_were_just_stored: ["embedded"],
    suite.test_a_paused_queue_keeps_the_order_and_merges_what_waits: ["embedded"],
    suite.test_a_flood_keeps_to_its_tenants_limits_and_holds_up_no_other_tenant: ["remote"],
    suite.test_submits_behind_a_running_task_are_merged_and_their_handles_end_with_one_run: [],
}
"""Where `make nightly` runs each test. Those without a stage run in tests/cluster/test_aged.py."""
STAGE_OF_NEW_RULE = {"ordered": "embedded", "limited": "remote", "by name": "remote", "unique": "remote"}


def is_for_search(test: object, stage: str, new: str = "", **_: object) -> bool:
    return stage != STAGE_OF_NEW_RULE[new] if new else stage not in STAGES.get(test, [stage])


@pytest.fixture(scope="module", params=["embedded", "postgresql", "remote"])
def stage(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stage]:
    folder = tmp_path_factory.mktemp("values")
    settings = {"worker_lease_ms": 10_000}
    with cluster_on(request.param, folder, app=APP, settings=settings) as cluster, staged(cluster) as running:
        yield running
