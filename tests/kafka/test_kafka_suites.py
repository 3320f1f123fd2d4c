"""Tests with real nodes that tests/cluster runs on the other logs, here on a real broker."""

from __future__ import annotations

from pathlib import Path

import pytest

from oncekeeper.chaos.local_kafka.broker import Kafka
from tests.support import flows_suite
from tests.support.celery_tasks import running_shop, survives_kills_and_revokes
from tests.support.dependents_suite import kill_a_handler_that_submits, kill_between_dependents
from tests.support.graph_suite import APP, check_graphs
from tests.support.own_workers import a_canvas_survives_kills
from tests.support.real_kafka import KafkaCluster, working_on
from tests.support.secret_tasks import no_file_shows_a_task
from tests.support.shared_writer_suite import the_writer_and_its_node_are_killed

pytestmark = pytest.mark.nightly


def test_dependents_and_submits_of_handlers_survive_kills_on_kafka(
    kafka: Kafka, prefix: str, tmp_path: Path
) -> None:
    with KafkaCluster(tmp_path, kafka.bootstrap(), prefix=prefix, nodes=1) as cluster:
        cluster.up()
        kill_between_dependents(cluster, 60)
        kill_a_handler_that_submits(cluster)


def test_flows_on_kafka(kafka: Kafka, prefix: str, tmp_path: Path) -> None:
    with KafkaCluster(tmp_path, kafka.bootstrap(), prefix=prefix, nodes=1, app=flows_suite.APP) as cluster:
        flows_suite.start(cluster)
        flows_suite.wait_and_explain(cluster)
        flows_suite.wait_behind_a_merge(cluster, kills=True)
        flows_suite.kill_during_flows(cluster, 30, kills=1)


def test_graphs_are_true_on_kafka(kafka: Kafka, prefix: str, tmp_path: Path) -> None:
    with KafkaCluster(tmp_path, kafka.bootstrap(), prefix=prefix, nodes=1, app=APP) as cluster:
        check_graphs(cluster, 300)


def test_each_task_takes_effect_once_though_the_writer_and_its_node_are_killed(
    kafka: Kafka, tmp_path: Path
) -> None:
    with working_on(kafka, tmp_path) as cluster:
        the_writer_and_its_node_are_killed(cluster)


def test_no_file_of_a_broker_shows_a_task(kafka: Kafka, prefix: str, tmp_path: Path) -> None:
    url = f"kafka://{kafka.bootstrap()}/{prefix}"
    no_file_shows_a_task(tmp_path, ("--log", url, "--partitions", "2"), [kafka.dir])


def test_tasks_survive_kills_on_kafka(kafka: Kafka, prefix: str, tmp_path: Path):
    """Celery's tasks, although Kafka has no marks and cannot look up keys."""
    log = {"log": f"kafka://{kafka.bootstrap()}/{prefix}", "partitions": 2, "kafka_replication": 1}
    with running_shop(tmp_path, log, result_backend=f"file://{tmp_path}") as shop:
        survives_kills_and_revokes(shop)


@pytest.mark.search  # the test before this one has Celery on Kafka, and tests/cluster its own worker
def test_celerys_own_worker_survives_kills_on_kafka(kafka: Kafka, prefix: str, tmp_path: Path):
    log = {"log": f"kafka://{kafka.bootstrap()}/{prefix}", "partitions": 2, "kafka_replication": 1}
    a_canvas_survives_kills(tmp_path, log)
