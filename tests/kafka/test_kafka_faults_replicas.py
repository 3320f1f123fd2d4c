"""Three brokers that hold three copies of everything: one killed under load costs nothing but a moment."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, suppress

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.local_kafka.broker import Kafka
from oncekeeper.errors import LogUnusable
from oncekeeper.log.kafka.admin import Admin
from oncekeeper.log.kafka.log import open_kafka
from oncekeeper.log.kafka.names import parse_url
from oncekeeper.log.kafka.settings import KafkaSettings
from tests.support.kafka_broker import ANSWER_S, admin, started
from tests.support.log_suite import run
from tests.support.real_kafka import GROUP_SESSION, working
from tests.support.served_cluster import Load


@pytest.fixture(scope="module")
def brokers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kafka]:
    made = started(tmp_path_factory.mktemp("brokers") / "kafka", brokers=3, settings=GROUP_SESSION)
    try:
        yield made
    finally:
        made.kill()


@pytest.mark.nightly
def test_the_broker_of_three_that_leads_the_group_is_killed_under_load_and_costs_no_task(
    brokers: Kafka, tmp_path_factory: pytest.TempPathFactory
) -> None:
    folder = tmp_path_factory.mktemp("cluster")
    with working(folder, brokers.bootstrap(), log_settings={"kafka_replication": 3}) as cluster:
        with Load(cluster, pause_s=0.2) as load:
            cluster.progress()
            broker = brokers.brokers[coordinator(brokers, cluster.prefix)]
            broker.kill()
            cluster.progress()
            broker.start(wait=False)
            broker.wait_ready(brokers.brokers)
            cluster.progress()
        cluster.judge(load)
        print(f"{load.tasks()} tasks, {len(load.told)} submits that were repeated: {load.told[:3]}")


def coordinator(brokers: Kafka, group: str) -> int:
    client = admin(brokers.bootstrap())
    return int(client.describe_consumer_groups([group])[group].result(ANSWER_S).coordinator.id)


@pytest.mark.nightly
def test_questions_get_true_answers_while_one_broker_of_three_stays_dead(brokers: Kafka) -> None:
    url = f"kafka://{brokers.bootstrap()}/asked"
    places = [("asked.q.default", partition) for partition in range(3)]
    with closing(open_kafka(url, create=True, partitions=3)) as log:
        log.append_to([(partition, run(1 + partition, 1)) for partition in range(3)])
    asking = Admin(parse_url(url), KafkaSettings())
    asking.connect()
    assert asking.ends(places) == dict.fromkeys(places, 1)

    def answer() -> object:
        with suppress(LogUnusable):
            return asking.ends(places), list(asking.describe(["asked.delay"]))
        return None

    brokers.brokers[1].kill()
    try:
        assert eventually("an answer", answer, ANSWER_S) == (dict.fromkeys(places, 1), ["asked.delay"])
    finally:
        brokers.start()
