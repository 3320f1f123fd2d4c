"""Nodes that die between tasks that wait for each other lose and double none, on a real broker."""

from __future__ import annotations

from pathlib import Path

import pytest

from oncekeeper.chaos.local_kafka.broker import Kafka
from tests.support import flows_suite
from tests.support.dependents_suite import kill_a_handler_that_submits, kill_between_dependents
from tests.support.kafka_broker import delete_topics
from tests.support.real_kafka import KafkaCluster


@pytest.mark.nightly
def test_dependents_and_submits_of_handlers_survive_kills_on_kafka(kafka: Kafka, tmp_path: Path) -> None:
    with KafkaCluster(tmp_path, kafka.bootstrap(), nodes=1) as cluster:
        cluster.up()
        kill_between_dependents(cluster, 60)
        kill_a_handler_that_submits(cluster)
    delete_topics(kafka.bootstrap(), cluster.prefix)


@pytest.mark.nightly
def test_flows_on_kafka(kafka: Kafka, tmp_path: Path) -> None:
    with KafkaCluster(tmp_path, kafka.bootstrap(), nodes=1, app=flows_suite.APP) as cluster:
        flows_suite.make_tables(cluster.home)
        cluster.up()
        flows_suite.wait_and_explain(cluster)
        flows_suite.wait_behind_a_merge(cluster, kills=True)
        flows_suite.kill_during_flows(cluster, 30, kills=1)
    delete_topics(kafka.bootstrap(), cluster.prefix)
