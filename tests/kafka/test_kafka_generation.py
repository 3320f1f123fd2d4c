"""The log's record about its ledger on a real broker: what compaction leaves of it, and recoveries."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from confluent_kafka import Producer
from msgspec.structs import replace

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.local_kafka.broker import Kafka
from oncekeeper.log.generation import Generation
from oncekeeper.log.kafka.log import KafkaLog, open_kafka
from oncekeeper.node.operations.reschedule_rows import note_reschedule
from tests.support.kafka_broker import ANSWER_S, configure_topic, stored, unique_prefix
from tests.support.kafka_delayed import opened
from tests.support.recovered_times_suite import *  # noqa: F403

pytestmark = pytest.mark.nightly


@pytest.fixture
def url(mortal_kafka: Kafka) -> str:
    return f"kafka://{mortal_kafka.bootstrap()}/{unique_prefix()}"


@pytest.fixture
def log(url: str, tmp_path: Path) -> Iterator[KafkaLog]:
    with opened(url, tmp_path / "delays.db", partitions=1) as log:
        yield log


def compacted(kafka: Kafka, log: KafkaLog) -> list[bytes]:
    """Waits until each key of the record has one value at most. Returns the keys that have one."""
    configure_topic(kafka.bootstrap(), log.names.cluster, "segment.ms", "100")
    configure_topic(kafka.bootstrap(), log.names.cluster, "min.cleanable.dirty.ratio", "0.001")
    producer = Producer({"bootstrap.servers": kafka.bootstrap()})

    def keys() -> list[bytes] | None:
        producer.produce(log.names.cluster, b"", b"filler")  # a segment is closed when another record comes
        producer.flush(ANSWER_S)
        records = [
            each for each in stored(kafka.bootstrap(), log.names.cluster) if b"generation" in each.key()
        ]
        is_done = len({each.key() for each in records}) == len(records)
        return sorted(each.key() for each in records if each.value()) if is_done else None

    return eventually("it is compacted", keys, ANSWER_S)


def read_anew(url: str) -> Generation | None:
    with closing(open_kafka(url)) as log:
        return log.generation()


@pytest.mark.parametrize("late_ms", [0, 301_000], ids=["of progress", "of an earlier reschedule"])
def test_a_late_write_does_not_undo_the_note_of_a_reschedule(
    mortal_kafka: Kafka, url: str, log: KafkaLog, late_ms: int
) -> None:
    with closing(open_kafka(url)) as other:
        seen = other.put_generation(Generation())
        note_reschedule(log, 9_000)
        other.put_generation(replace(seen, rescheduled_ms=late_ms))
    compacted(mortal_kafka, log)
    assert read_anew(url) == Generation(rescheduled_ms=309_000)


def test_only_the_latest_note_of_a_reschedule_is_kept(mortal_kafka: Kafka, url: str, log: KafkaLog) -> None:
    log.put_generation(Generation())
    for ledger_ms in (1_000, 400_000, 800_000):
        note_reschedule(log, ledger_ms)
    assert compacted(mortal_kafka, log) == [b"generation/0/1", b"generation/0/1/1100000"]


def test_a_recovery_lowers_the_note_for_good(mortal_kafka: Kafka, url: str, log: KafkaLog) -> None:
    before = log.put_generation(Generation(rescheduled_ms=309_000))
    begun = log.put_generation(replace(before, number=1, is_recovering=True))
    done = Generation(number=1, rescheduled_ms=1)
    log.put_generation(done)
    log.put_generation(begun)  # an attempt that had timed out
    compacted(mortal_kafka, log)
    assert read_anew(url) == done
