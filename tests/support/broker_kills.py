"""Kills one Kafka broker after the other, and starts it again."""

from __future__ import annotations

import itertools
import random
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from confluent_kafka import KafkaException

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.local_kafka.broker import Kafka
from tests.support.kafka_broker import admin, started
from tests.support.kafka_java import start_soon

# With the short sessions of local brokers, a busy machine would take more than one broker away. But a dead leader
# must be replaced well within the ten seconds that a submit waits. And the session of a dead node must end between
# two kills: a broker that takes over the group starts all its sessions anew, so the node would keep its partitions.
SESSIONS = {"broker.session.timeout.ms": "5000", "group.consumer.session.timeout.ms": "12000"}
HEAL_S = 180


class BrokerKills:
    def __init__(self, kafka: Kafka) -> None:
        self.kafka = kafka
        self.count = 0
        self._victims = itertools.cycle(kafka.brokers.values())

    def strike(self) -> None:
        """Returns when the broker is back, and has all its copies again."""
        broker = next(self._victims)
        broker.kill()
        self.count += 1
        time.sleep(random.uniform(0, 5))
        broker.start(wait=False)
        broker.wait_ready(self.kafka.brokers, HEAL_S)
        client = admin(self.kafka.bootstrap())

        def is_in_sync() -> bool:
            try:
                topics = client.list_topics(timeout=5).topics.values()
            except KafkaException:
                return False
            return all(
                len(each.isrs) == len(each.replicas) for topic in topics for each in topic.partitions.values()
            )

        eventually("all copies are in sync", is_in_sync, HEAL_S, 1)

    @contextmanager
    def meanwhile(self) -> Iterator[None]:
        """Strikes while the block runs: at least once, and at most once for each broker."""
        over = threading.Event()

        def strike_on() -> None:
            over.wait(random.uniform(1, 4))
            self.strike()
            for _ in range(len(self.kafka.brokers) - 1):
                if not over.wait(random.uniform(2, 10)):
                    self.strike()

        with ThreadPoolExecutor(1) as pool:
            striking = pool.submit(strike_on)
            try:
                yield
            finally:
                over.set()
            striking.result()


@contextmanager
def mortal_brokers(folder: Path, count: int = 3) -> Iterator[BrokerKills]:
    start_soon()
    kafka = started(folder, brokers=count, settings=SESSIONS)
    try:
        yield BrokerKills(kafka)
    finally:
        kafka.kill()
