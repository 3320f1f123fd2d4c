"""One reader serves many reads, and what one of them leaves in the client must not reach the next."""

from contextlib import closing

import pytest
from confluent_kafka import TopicPartition

from oncekeeper.log.kafka import reader as kafka_reader
from oncekeeper.log.kafka.admin import Admin
from oncekeeper.log.kafka.names import KafkaAddress
from oncekeeper.log.kafka.reader import Passed, Reader
from oncekeeper.log.kafka.settings import KafkaSettings
from tests.support.kafka_broker import ANSWER_S, admin, create_topic, produce


@pytest.fixture
def places(kafka, prefix):
    topic = f"{prefix}.q.default"
    places = [(topic, partition) for partition in range(4)]
    create_topic(kafka.bootstrap(), topic, len(places))
    for _, partition in places:
        produce(kafka.bootstrap(), topic, [b"deleted", b"kept", b"last"], partition)
    client = admin(kafka.bootstrap())
    for deleted in client.delete_records([TopicPartition(*place, 1) for place in places]).values():
        deleted.result(ANSWER_S)
    return places


@pytest.fixture
def reader(kafka, prefix, monkeypatch):
    monkeypatch.setattr(kafka_reader, "_ROUND", 0)  # so it takes one record or refusal at a time
    address = KafkaAddress(kafka.bootstrap(), prefix)
    settings = KafkaSettings()
    with closing(Reader(address, settings, prefix, Admin(address, settings).ends)) as made:
        yield made


def test_the_refusals_of_a_scan_do_not_fail_later_reads(reader, places):
    for place, outside in zip(places, (0, 9, 9, 0), strict=True):
        with pytest.raises(Passed):
            list(reader.scan(dict.fromkeys(places, outside)))
        records, after = reader.read(*place, 1, 1, 100)
        assert ([each.value() for each in records], after) == ([b"kept"], 2)


def test_a_scan_that_a_foreign_refusal_has_stopped_yields_each_record_once(reader, places):
    scan = reader.scan(dict.fromkeys(places, 1))
    (first,) = next(scan)
    reader._consumer.seek(TopicPartition(first.topic(), first.partition(), 0))
    records = [first, *(each for some in scan for each in some)]
    assert sorted((each.partition(), each.offset()) for each in records) == [
        (partition, offset) for _, partition in places for offset in (1, 2)
    ]
