"""Single submits through the shared writer of a cluster on Kafka."""

from __future__ import annotations

from pathlib import Path

import pytest

from oncekeeper.chaos.local_kafka.broker import Kafka
from tests.support.real_kafka import working_on
from tests.support.shared_writer_suite import the_writer_and_its_node_are_killed


@pytest.mark.nightly
def test_each_task_takes_effect_once_though_the_writer_and_its_node_are_killed(
    kafka: Kafka, tmp_path: Path
) -> None:
    with working_on(kafka, tmp_path) as cluster:
        the_writer_and_its_node_are_killed(cluster)
