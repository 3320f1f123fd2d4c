"""Appending through faults: what was stored, what was not, and what is not known, each told as it is."""

from __future__ import annotations

import json
import re
import threading
import time
from contextlib import closing
from itertools import accumulate

import pytest
from confluent_kafka import Consumer, Producer
from confluent_kafka.admin import NewPartitions
from msgspec.structs import replace

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.local_kafka.broker import Kafka
from oncekeeper.dedup.ids import Ids
from oncekeeper.errors import LogUnusable
from oncekeeper.log.kafka.log import KafkaLog, open_kafka
from oncekeeper.log.port import Fetched, Gap, Item, UnknownAppend, Unsent
from oncekeeper.message.envelope import TaskBatch
from tests.support.kafka_broker import (
    admin,
    batch_firsts,
    create_topic,
    delete_topics,
    limit_messages,
    produce,
    stored,
)

HANGS_S = 60.0


def run(start: int, count: int = 1, queue: str = "default", body: bytes = b"{}") -> TaskBatch:
    return TaskBatch(queue=queue, handler="h", ids=Ids(((start, count),)), bodies=(body,) * count)


def opened(bootstrap: str, prefix: str, **options: object) -> KafkaLog:
    return open_kafka(f"kafka://{bootstrap}/{prefix}", create=True, partitions=2, **options)  # type: ignore[arg-type]


def all_items(log: KafkaLog, number: int = 0) -> list[Item]:
    found: list[Item] = []
    offset = 0
    end = log.ends()[number]
    while offset < end and (more := log.read(number, offset, 1000, 10**6)):
        found += more
        offset = found[-1].end
    return found


def all_ids(log: KafkaLog) -> list[int]:
    """Of both partitions, sorted."""
    items = [item for number in range(2) for item in all_items(log, number)]
    return sorted(int(i) for item in items if isinstance(item, Fetched) for i in item.batch.ids)


def test_a_log_fetches_nothing_between_its_reads(kafka: Kafka, prefix: str) -> None:
    with closing(opened(kafka.bootstrap(), prefix, cluster_id="ours")) as log:
        assignment = log._reader()._consumer.assignment
        assert assignment() == []
        log.append_to([(0, run(1, 5))])
        assert (log.read(0, 0, 2, 10**6)[0].end, assignment()) == (2, [])
        assert (len(log.find(3)), assignment()) == (1, [])
        assert (next(log.heads())[:1], assignment()) == (b"{", [])  # a scan that is left half way


# --- refused --------------------------------------------------------------------------------------------------


def test_a_task_over_the_limit_is_refused_before_anything_is_sent(kafka: Kafka, prefix: str) -> None:
    create_topic(kafka.bootstrap(), f"{prefix}.q.default", 2, max_message_bytes="2000")
    log = opened(kafka.bootstrap(), prefix)
    large = run(500, 1, body=b'{"x":"%b"}' % (b"y" * 2000))
    with pytest.raises(
        Unsent, match=r"task 500 has \d+ bytes, topic .*q\.default takes 1872 .*2000\): nothing"
    ):
        log.append([run(1, 100), large])
    assert set(log.ends().values()) == {0}
    # Many small ones make no batch that is over the limit.
    log.append([run(1, 100, body=b'{"x":"%b"}' % (b"y" * 1500))])
    assert all_ids(log) == list(range(1, 101))
    log.close()


def test_our_own_limit_counts_too(kafka: Kafka, prefix: str) -> None:
    log = opened(kafka.bootstrap(), prefix, settings={"message.max.bytes": "1500"})
    with pytest.raises(Unsent, match=r"takes 1372"):
        log.append([run(1, 1, body=b'{"x":"%b"}' % (b"y" * 1500))])
    log.close()


def test_a_queue_that_cannot_have_a_topic_is_refused(kafka: Kafka, prefix: str) -> None:
    log = opened(kafka.bootstrap(), prefix)
    with pytest.raises(Unsent, match="Kafka allows 249"):
        log.append([run(1), run(2, queue="x" + ":" * 199)])
    create_topic(kafka.bootstrap(), f"{prefix}.q.mail", cleanup_policy="compact")
    with pytest.raises(Unsent, match=r"q\.mail: cleanup\.policy=compact must be 'delete'"):
        log.append([run(1), run(2, queue="mail")])
    assert set(log.ends().values()) == {0}
    log.close()


# --- not known ------------------------------------------------------------------------------------------------


def again_until(log: KafkaLog, batches: list[TaskBatch]) -> None:
    """As a client does: the same ids, until it is known that they are stored."""
    until = time.monotonic() + HANGS_S
    while True:
        try:
            log.append(batches)
            return
        except Unsent, UnknownAppend:
            if time.monotonic() > until:
                raise


@pytest.mark.nightly
def test_an_unreachable_broker_is_a_clear_error_within_the_deadline_each_time(
    mortal_kafka: Kafka, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("oncekeeper.log.kafka.sender.PROBE_S", 0.5)
    log = opened(mortal_kafka.bootstrap(), "unreachable", send_timeout_ms=2000)
    again_until(log, [run(1)])  # a broker that has just started may need longer to give a producer its id
    mortal_kafka.kill()
    said = []
    for n in range(3):
        start = time.monotonic()
        with pytest.raises((UnknownAppend, Unsent)) as caught:
            log.append([run(100 + n)])
        assert time.monotonic() - start < HANGS_S
        said.append(caught.value)
    assert isinstance(said[-1], Unsent), (
        "nothing is tried while no broker is there, and so nothing is unknown"
    )
    assert re.search("Connection refused|Disconnected|reset", str(said[-1]))
    questions = (log.ends, log.committed, lambda: log.parked("dead", 0, 1), lambda: log.read(0, 0, 1, 1))
    with monkeypatch.context() as briefly:  # a broker that comes back needs more than half a second
        briefly.setattr("oncekeeper.log.kafka.admin.ASK_S", 0.5)
        for question in questions:
            start = time.monotonic()
            with pytest.raises(LogUnusable):
                question()
            assert time.monotonic() - start < HANGS_S
    mortal_kafka.start()
    again_until(log, [run(200)])
    assert 200 in all_ids(log)
    log.close()


def test_more_than_the_buffers_hold_is_sent_in_turns(
    kafka: Kafka, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("oncekeeper.log.kafka.sender.BUFFERED_MAX", 1000)
    log = opened(kafka.bootstrap(), prefix)
    appended = log.append([run(1, 20_000)])
    assert sum(each.count for each in appended) == 20_000
    assert all_ids(log) == list(range(1, 20_001))
    log.close()


def test_with_acks_1_programs_wait_for_the_leader_alone_and_nodes_for_all_replicas(
    kafka: Kafka, prefix: str
) -> None:
    """What a node writes, a reschedule or a dead letter, may be all that is left of an acknowledged task."""
    node = opened(kafka.bootstrap(), prefix, settings={"acks": "1"})
    program = open_kafka(f"kafka://{kafka.bootstrap()}/{prefix}", settings={"acks": "1"})
    assert [log._sender._settings.acks_all for log in (node, program)] == [True, False]
    program.append([run(1, 1000)])
    assert all_ids(node) == all_ids(program) == list(range(1, 1001))
    node.close()
    program.close()


@pytest.mark.parametrize("limit", [{"batch.size": "20000"}, {"batch.num.messages": "150"}])
def test_each_part_of_marked_tasks_that_the_producer_gets_is_one_batch_of_the_broker(
    kafka: Kafka, prefix: str, monkeypatch: pytest.MonkeyPatch, limit: dict[str, str]
) -> None:
    """Only a batch is stored all or none."""
    log = opened(kafka.bootstrap(), prefix, settings={"linger.ms": "0", **limit})
    handed: list[int] = []

    class Counting(Producer):
        def produce_batch(self, topic, messages, **more):
            handed.append(len(messages))
            return super().produce_batch(topic, messages, **more)

    monkeypatch.setattr("oncekeeper.log.kafka.sender.Producer", Counting)
    (place,) = log.append([replace(run(1, 1000), per="account ordered=account")])
    assert [each for item in all_items(log, place.partition) for each in item.batch.ids] == [*range(1, 1001)]
    log.close()
    assert len(handed) > 1
    assert batch_firsts(kafka, f"{prefix}.q.default", place.partition) == [0, *accumulate(handed[:-1])]


def test_places_are_told_exactly_also_where_two_write_at_once(kafka: Kafka, prefix: str) -> None:
    logs = [opened(kafka.bootstrap(), prefix) for _ in range(2)]
    appended: list[list[tuple[int, int]]] = [[], []]

    def write(who: int) -> None:
        for n in range(20):
            first = 1 + 100_000 * who + 1000 * n
            for place in logs[who].append([run(first, 500)]):
                appended[who] += [(place.partition, place.base + at) for at in range(place.count)]

    threads = [threading.Thread(target=write, args=(who,)) for who in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert [len(set(places)) for places in appended] == [10_000, 10_000]
    found: dict[tuple[int, int], int] = {}
    for number in range(2):
        for item in all_items(logs[0], number):
            assert isinstance(item, Fetched)
            found |= {(number, item.base + at): int(task_id) for at, task_id in enumerate(item.batch.ids)}
    for who in range(2):
        assert sorted(found[place] for place in appended[who]) == sorted(
            1 + 100_000 * who + 1000 * n + k for n in range(20) for k in range(500)
        )
        logs[who].close()


def test_a_queue_whose_topic_was_deleted_gets_it_anew(kafka: Kafka, prefix: str) -> None:
    log = opened(kafka.bootstrap(), prefix, send_timeout_ms=2000)
    again_until(log, [run(1, queue="mail")])
    delete_topics(kafka.bootstrap(), f"{prefix}.q.mail")
    again_until(log, [run(2, queue="mail")])
    assert {json.loads(each.value())["id"] for each in stored(kafka.bootstrap(), f"{prefix}.q.mail")} == {"2"}
    log.close()


# --- what others send -----------------------------------------------------------------------------------------


def test_what_a_transaction_leaves_is_a_gap_and_what_was_rolled_back_is_not_read(
    kafka: Kafka, prefix: str
) -> None:
    log = opened(kafka.bootstrap(), prefix)
    producer = Producer({"bootstrap.servers": kafka.bootstrap(), "transactional.id": prefix})
    producer.init_transactions(30)
    for commit in (True, False, True):
        producer.begin_transaction()
        producer.produce(f"{prefix}.q.default", b'{"handler":"h","id":"7","body":{}}', partition=0)
        producer.flush(30)
        (producer.commit_transaction if commit else producer.abort_transaction)(30)
    until = time.monotonic() + HANGS_S
    while not (items := all_items(log, 0)) or items[-1].end < 6:
        assert time.monotonic() < until, items  # the last marker is written after the answer
    assert [(type(item), item.base, item.end) for item in items] == [
        (Fetched, 0, 1),
        (Gap, 1, 4),
        (Fetched, 4, 5),
        (Gap, 5, 6),
    ]
    assert log.read(0, 1, 10, 1000)[0] == Gap(0, 1, 3), "a jump that is no loss is a gap, wherever one begins"
    assert log.read(0, 5, 10, 1000) == [Gap(0, 5, 1)]
    assert log.read(0, 6, 10, 1000) == []
    log.close()


def test_more_partitions_than_when_it_was_opened_are_seen(kafka: Kafka, prefix: str) -> None:
    log = opened(kafka.bootstrap(), prefix)
    client = admin(kafka.bootstrap())
    client.create_partitions([NewPartitions(f"{prefix}.q.default", 3)])[f"{prefix}.q.default"].result(30)
    eventually("the log has the new partition", lambda: 2 in log.ends())
    produce(kafka.bootstrap(), f"{prefix}.q.default", [b'{"handler":"h","id":"9","body":{}}'], partition=2)
    assert log.ends()[2] == 1
    assert [task_id for item in log.read(2, 0, 10, 1000) for task_id in item.batch.ids] == [9]  # type: ignore[union-attr]
    log.close()


def test_a_member_of_the_group_keeps_others_from_committing(kafka: Kafka, prefix: str) -> None:
    log = opened(kafka.bootstrap(), prefix)
    log.append([run(1, 128)])
    member = Consumer(
        {"bootstrap.servers": kafka.bootstrap(), "group.id": prefix, "group.protocol": "consumer"}
    )
    member.subscribe([f"{prefix}.q.default"])
    until = time.monotonic() + HANGS_S
    while not member.assignment():
        member.poll(0.1)
        assert time.monotonic() < until
    with pytest.raises((Unsent, UnknownAppend), match="only its members can"):
        log.commit({0: 1})
    member.close()
    log.commit({0: 1})
    assert log.committed()[0] == 1
    log.close()


def test_a_lower_limit_that_is_set_later_is_found_out(kafka: Kafka, prefix: str) -> None:
    log = opened(kafka.bootstrap(), prefix)
    topic = f"{prefix}.q.mail"
    body = b'{"x":"%b"}' % (b"y" * 5000)
    log.append([run(1, queue="mail", body=body)])
    limit_messages(kafka.bootstrap(), topic, 2000)
    with pytest.raises(Unsent, match="Message size too large"):
        log.append([run(2, queue="mail", body=body)])
    with pytest.raises(Unsent, match=r"task 3 has \d+ bytes"):
        log.append([run(3, queue="mail", body=body)])
    log.append([run(4, queue="mail")])
    log.close()


def test_an_append_that_fails_in_the_middle_and_is_repeated_keeps_the_order_of_a_value(
    kafka: Kafka, prefix: str
) -> None:
    """The broker refuses the second task, and would take the third."""
    topic = f"{prefix}.q.mail"
    opened(kafka.bootstrap(), prefix).close()
    create_topic(kafka.bootstrap(), topic)
    log = open_kafka(f"kafka://{kafka.bootstrap()}/{prefix}", settings={"batch.size": "4000"})
    bodies = tuple(b'{"account":7,"x":"%b"}' % (b"y" * size) for size in (1, 5000, 1))
    tasks = [replace(run(1, 3, "mail"), bodies=bodies, per="account ordered=account")]
    log.append([run(100, queue="mail")])
    limit_messages(kafka.bootstrap(), topic, 2000)
    with pytest.raises(UnknownAppend, match="Message size too large"):
        log.append(tasks)
    limit_messages(kafka.bootstrap(), topic, 100_000)
    log.append(tasks)
    log.close()
    ids = [json.loads(each.value())["id"] for each in stored(kafka.bootstrap(), topic)]
    assert ids == ["100", "1", "1", "2", "3"]
