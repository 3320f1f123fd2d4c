"""Logs on Kafka that keep delayed tasks, each with an index of its own as a node has."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.errors import LogUnusable
from oncekeeper.log.kafka.delay_follower import DelayFollower
from oncekeeper.log.kafka.log import KafkaLog, open_kafka
from oncekeeper.log.kafka.names import Names, parse_url
from oncekeeper.log.kafka.settings import KafkaSettings
from tests.support.kafka_broker import ANSWER_S


def follower(url: str, file: Path, settings: Mapping[str, str] | None = None) -> DelayFollower:
    address = parse_url(url)
    made = DelayFollower(address, KafkaSettings(settings), Names(address.prefix), "c" * 32, file)
    made.start()
    return made


def is_current(following: DelayFollower) -> bool:
    try:
        following.check_current()
    except LogUnusable:
        return False
    return True


@contextmanager
def opened(
    url: str, file: Path, partitions: int | None = None, settings: Mapping[str, str] | None = None
) -> Iterator[KafkaLog]:
    log = open_kafka(url, create=True, partitions=partitions, settings=settings)
    following = follower(url, file, settings)
    log.keep_delayed(following)
    eventually("the index is current", lambda: is_current(following), ANSWER_S)
    try:
        yield log
    finally:
        log.close()
        following.close()
