"""Delayed tasks and schedules under faults, on a real broker: tests/support/delay_faults_suite.py."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.local_kafka.broker import Kafka
from tests.support.delay_faults_suite import *  # noqa: F403
from tests.support.delay_stage import APP, DUE_TASKS, FAR_MS, Stage, staged, wall_ms
from tests.support.kafka_broker import delete_topics
from tests.support.real_kafka import KafkaCluster

pytestmark = pytest.mark.nightly


def is_for_search(test, role="leader", **_):
    """The log plays no part in these cases, and tests/cluster/test_delays_faults.py runs them each night."""
    return role == "follower" or test.__name__.startswith(
        ("test_clocks_that_are_set_back", "test_strobing", "test_a_reschedule_that_races")
    )


@pytest.fixture(scope="module")
def stage(kafka: Kafka, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stage]:
    folder = tmp_path_factory.mktemp("faults")
    cluster = KafkaCluster(folder, kafka.bootstrap(), app=APP)
    with staged(cluster, folder) as running:
        yield running
    delete_topics(kafka.bootstrap(), cluster.prefix)


def test_each_node_and_then_all_are_killed_as_tasks_fall_due_and_each_runs_once(stage: Stage) -> None:
    nodes = stage.cluster.nodes
    due_ms = wall_ms() + FAR_MS
    ids = [
        each
        for number in range(10)
        for each in stage.submit(DUE_TASKS // 10, due_ms + 500 * number, "enqueue" if number % 5 == 4 else "")
    ]
    stage.wait_kept(len(ids))
    stage.fall_due(due_ms)
    eventually("the first have begun", lambda: stage.count(ids) > 0)
    for node in nodes:
        stage.restart(node)
        eventually(f"{node} is up", stage.cluster.all_take_work)
    stage.restart(*nodes)
    stage.cluster.wait_up()
    stage.wait_started(ids)
    # The kill may have left rows of executed tasks in the store. They go when they are due, so before `check`
    # sets the clocks back.
    stage.cluster.wait_idle()
    stage.check()
