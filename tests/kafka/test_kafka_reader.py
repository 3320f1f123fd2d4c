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


def test_the_refusals_of_a_scan_do_not_fail_later_reads(kafka, prefix, monkeypatch):
    monkeypatch.setattr(kafka_reader, "_ROUND", 0)  # so the scan takes only one refusal from the client
    topic = f"{prefix}.q.default"
    places = [(topic, partition) for partition in range(4)]
    create_topic(kafka.bootstrap(), topic, len(places))
    for _, partition in places:
        produce(kafka.bootstrap(), topic, [b"deleted", b"kept"], partition)
    client = admin(kafka.bootstrap())
    for deleted in client.delete_records([TopicPartition(*place, 1) for place in places]).values():
        deleted.result(ANSWER_S)
    address = KafkaAddress(kafka.bootstrap(), prefix)
    settings = KafkaSettings()
    with closing(Reader(address, settings, prefix, Admin(address, settings).ends)) as reader:
        for place in places:
            with pytest.raises(Passed):
                list(reader.scan(dict.fromkeys(places, 0)))
            records, after = reader.read(*place, 1, 1, 100)
            assert ([each.value() for each in records], after) == ([b"kept"], 2)
        with pytest.raises(Passed):
            reader.read(*places[0], 3, 1, 100)
