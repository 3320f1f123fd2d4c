"""The graph of a task shows the links that the application has really made, on a real broker."""

from __future__ import annotations

from pathlib import Path

import pytest

from oncekeeper.chaos.local_kafka.broker import Kafka
from tests.support.graph_suite import APP, check_graphs
from tests.support.kafka_broker import delete_topics
from tests.support.real_kafka import KafkaCluster


@pytest.mark.nightly
def test_graphs_are_true_on_kafka(kafka: Kafka, tmp_path: Path) -> None:
    with KafkaCluster(tmp_path, kafka.bootstrap(), nodes=1, app=APP) as cluster:
        check_graphs(cluster, 300)
    delete_topics(kafka.bootstrap(), cluster.prefix)
