"""The oldest Kafka that the documentation promises. ``make nightly`` runs the other files on it, too."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from oncekeeper.chaos.local_kafka.broker import Kafka
from oncekeeper.chaos.local_kafka.fetch import OLDEST
from oncekeeper.errors import LogUnusable
from oncekeeper.log.kafka.plugin import PLUGIN
from oncekeeper.log.plugins import LogAddress
from tests.support.kafka_broker import NEVER_KILLED, create_topic, started, topics
from tests.support.kafka_member import member
from tests.support.real_kafka import working

pytestmark = pytest.mark.nightly

TOO_OLD = "kafka_protocol='consumer' needs Kafka 4.0 or newer, and a broker is older: set it to 'auto'"


@pytest.fixture(scope="module")
def oldest(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kafka]:
    kafka = started(tmp_path_factory.mktemp("oldest"), version=OLDEST, settings=NEVER_KILLED)
    yield kafka
    kafka.kill()


def test_a_cluster_runs_tasks_with_the_default_settings(oldest: Kafka, tmp_path: Path) -> None:
    with working(tmp_path, oldest.bootstrap(), nodes=1) as cluster:
        ids = [*cluster.submit(count=20), *cluster.produce(0, 2)]
        cluster.wait_committed()
        assert cluster.effects_of(ids) == [1] * 22
        assert "falling back to 'classic'" in cluster.log_text("n1")


def test_a_cluster_that_insists_on_the_new_protocol_is_refused_before_anything_is_made(
    oldest: Kafka, tmp_path: Path
) -> None:
    url = f"kafka://{oldest.bootstrap()}/insists"
    place = LogAddress(url=url, directory=tmp_path, cluster_id="a" * 32, partitions=1, protocol="consumer")
    with pytest.raises(LogUnusable, match=TOO_OLD):
        PLUGIN.open(place, create=True)
    assert topics(oldest.bootstrap(), "insists") == []


async def test_a_member_that_insists_on_it_says_why_it_is_outside(oldest: Kafka) -> None:
    create_topic(oldest.bootstrap(), "outside.q.default")
    async with member(oldest.bootstrap(), "outside", protocol="consumer") as one:
        await one.until(lambda: one.group.outside == f"the consumer group: {TOO_OLD}", "the reason")
