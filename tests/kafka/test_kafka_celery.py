"""Celery's tasks on Kafka, which has no marks and cannot look up keys."""

from pathlib import Path

import pytest

from oncekeeper.chaos.local_kafka.broker import Kafka
from tests.support.celery_tasks import running_shop, survives_kills_and_revokes
from tests.support.kafka_broker import delete_topics, unique_prefix


@pytest.mark.nightly
def test_tasks_survive_kills_on_kafka(kafka: Kafka, tmp_path: Path):
    prefix = unique_prefix()
    log = {"log": f"kafka://{kafka.bootstrap()}/{prefix}", "partitions": 2, "kafka_replication": 1}
    with running_shop(tmp_path, log, result_backend=f"file://{tmp_path}") as shop:
        survives_kills_and_revokes(shop)
    delete_topics(kafka.bootstrap(), prefix)
