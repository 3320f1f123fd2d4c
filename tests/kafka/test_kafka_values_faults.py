"""The rules for values under faults, on a real broker: tests/support/values_suite.py."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from oncekeeper.chaos.local_kafka.broker import Kafka
from tests.support.kafka_broker import delete_topics
from tests.support.real_kafka import KafkaCluster
from tests.support.value_stage import APP, Stage, staged
from tests.support.values_suite import *  # noqa: F403

pytestmark = pytest.mark.nightly


def is_for_search(test, **_):
    """Keeps the test of all rules, and that of a long line in the store, which is Kafka's own. The others run
    each night in tests/cluster/test_values_faults.py."""
    return not any(words in test.__name__ for words in ("all_rules_hold", "in_the_store"))


@pytest.fixture(scope="module")
def stage(kafka: Kafka, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stage]:
    folder = tmp_path_factory.mktemp("values")
    cluster = KafkaCluster(folder, kafka.bootstrap(), app=APP)
    with staged(cluster) as running:
        yield running
    delete_topics(kafka.bootstrap(), cluster.prefix)
