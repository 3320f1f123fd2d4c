"""Parked tasks on Kafka: the topics are the truth, the index is a copy that may be lost at any time."""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest
from confluent_kafka import Producer

from oncekeeper.chaos.local_kafka.broker import Kafka
from oncekeeper.dedup.ids import Ids
from oncekeeper.log.kafka.log import KafkaLog, open_kafka
from oncekeeper.log.kafka.topic_rules import PARKED_BYTES
from oncekeeper.log.port import ParkedTask
from tests.support.kafka_broker import create_topic, delete_topics, stored

Open = Callable[..., KafkaLog]


@pytest.fixture
def opened(kafka: Kafka, prefix: str) -> Open:
    def open_one() -> KafkaLog:
        return open_kafka(f"kafka://{kafka.bootstrap()}/{prefix}", create=True, partitions=1)

    return open_one


def dead(number: int, message: bytes = b"{}", at_ms: int = 0) -> ParkedTask:
    return ParkedTask("dead", number, message, "why", at_ms)


def everything(log: KafkaLog) -> list[tuple[int, ParkedTask]]:
    return log.parked("dead", 0, 10_000) + log.parked("suspect", 0, 10_000)


def test_what_one_handle_parks_every_other_sees_at_once(opened: Open) -> None:
    logs = [opened(), opened(), opened(), opened()]
    for n, log in enumerate(logs):
        log.park([dead(1 + n)])
        assert [[task.id for _, task in each.parked("dead", 0, 10)] for each in logs] == [
            [*range(1, n + 2)]
        ] * 4
    logs[3].drop_parked([dead(1), dead(2)])
    assert [[task.id for _, task in each.parked("dead", 0, 10)] for each in logs] == [[3, 4]] * 4
    for log in logs:
        log.close()


@pytest.mark.parametrize("seed", range(3))
def test_an_index_that_is_made_anew_gives_the_same_answers(opened: Open, seed: int) -> None:
    rng = random.Random(seed)
    log = opened()
    for _ in range(40):
        some = [
            ParkedTask(
                rng.choice(("dead", "suspect")), 1 + rng.randrange(8), b"%d" % rng.randrange(3), "why", 0
            )
            for _ in range(rng.randrange(1, 4))
        ]
        if rng.random() < 0.6:
            log.park(some)
        else:
            log.drop_parked(log.find_parked(Ids(((1, 8),)))[: rng.randrange(3)] + some[:1])
    anew = opened()
    assert everything(anew) == everything(log), f"seed {seed}"
    ids = Ids(((1, 8),))
    assert anew.find_parked(ids) == log.find_parked(ids)
    for each in (log, anew):
        each.close()


@pytest.mark.parametrize("days", [-8, 400], ids=["it was away for long", "its clock was ahead"])
def test_an_index_that_may_have_missed_tombstones_is_made_anew(opened: Open, days: int) -> None:
    """Kafka deletes a tombstone after a while. Whoever was away for longer would show a dropped letter for ever."""
    away = opened()
    other = opened()
    away.park([dead(1)])
    assert [task.id for _, task in everything(away)] == [1]
    other.drop_parked([dead(1)])
    away._parked._next["dead"] += 1  # as if the tombstone were deleted
    assert [task.id for _, task in everything(away)] == [1]
    away._parked._seen_ms += days * 86_400_000
    assert everything(away) == []
    away.close()
    other.close()


def test_a_topic_that_keeps_no_tombstones_takes_dead_letters(opened: Open, kafka: Kafka, prefix: str) -> None:
    create_topic(kafka.bootstrap(), f"{prefix}.dead", cleanup_policy="compact", delete_retention_ms="0")
    log = opened()
    log.park([dead(1)])
    assert [task.id for _, task in everything(log)] == [1]
    log.close()


def test_a_topic_that_was_made_anew_is_not_answered_from_the_old_one(
    opened: Open, kafka: Kafka, prefix: str
) -> None:
    log = opened()
    log.park([dead(1)])
    assert len(everything(log)) == 1
    delete_topics(kafka.bootstrap(), f"{prefix}.dead")
    create_topic(kafka.bootstrap(), f"{prefix}.dead", cleanup_policy="compact")
    assert everything(log) == []
    log.park([dead(2)])
    assert [task.id for _, task in everything(log)] == [2]
    log.close()


def test_one_that_was_replaced_never_comes_back_whatever_compaction_left(
    opened: Open, kafka: Kafka, prefix: str
) -> None:
    log = opened()
    log.park([dead(1, b"old")])
    log.park([dead(1, b"new")])
    log.drop_parked([dead(1, b"old")])
    assert [task.message for _, task in everything(log)] == [b"new"], "only as it was read"
    log.drop_parked([dead(1, b"new")])
    assert everything(log) == []
    last = {record.key(): record.value() for record in stored(kafka.bootstrap(), f"{prefix}.dead")}
    assert len(last) == 2
    assert set(last.values()) == {None}, (
        "every key ends in a tombstone, so compaction may drop any of the rest"
    )
    log.close()


def test_a_record_of_somebody_else_is_passed_over(opened: Open, kafka: Kafka, prefix: str) -> None:
    log = opened()
    producer = Producer({"bootstrap.servers": kafka.bootstrap()})
    producer.produce(f"{prefix}.dead", b"what is this", key=b"dead/1/x")
    producer.produce(f"{prefix}.dead", b"{}", key=b"x", headers={"id": "y", "reason": b"\xff", "at_ms": ""})
    assert producer.flush(30) == 0
    log.park([dead(1)])
    assert [task.id for _, task in everything(log)] == [1]
    log.close()


def test_what_kafka_would_not_take_is_cut_and_says_so(opened: Open) -> None:
    log = opened()
    log.park([ParkedTask("dead", 2, b"", "y" * 100_000, 0)])
    log.park([dead(1, b"x" * (PARKED_BYTES + 1))])
    (_, short), (_, cut) = log.parked("dead", 0, 10)
    assert len(cut.message) < PARKED_BYTES
    assert f"of its {PARKED_BYTES + 1} bytes are kept" in cut.reason
    assert (short.message, short.reason.lstrip("y")) == (b"", "…")
    log.drop_parked([cut, short])
    assert everything(log) == []
    log.close()


def test_an_unknown_kind_is_refused(opened: Open) -> None:
    log = opened()
    with pytest.raises(ValueError, match="kind='lost' must be one of dead, suspect"):
        log.park([ParkedTask("lost", 1, b"", "", 0)])
    log.close()
