"""A node's membership of the consumer group on a real broker: who owns what, and that reading skips nothing."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest
from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.local_kafka.broker import Kafka
from oncekeeper.errors import LogUnusable
from oncekeeper.log.kafka import buffers as kafka_buffers
from oncekeeper.log.kafka import group as kafka_group
from oncekeeper.log.kafka.assigned_partitions import AssignedPartitions
from oncekeeper.log.kafka.consumer import CLASSIC, NEW, member_settings
from oncekeeper.log.kafka.marks import QueueMarks
from oncekeeper.log.kafka.names import Names
from oncekeeper.log.kafka.plugin import PLUGIN
from oncekeeper.log.plugins import LogAddress
from tests.support.kafka_broker import (
    ANSWER_S,
    admin,
    commit_positions,
    create_topic,
    lose_tail,
    produce,
    tested_version,
)
from tests.support.kafka_member import joined, member, task_values
from tests.support.real_kafka import KafkaCluster, working
from tests.support.served_queues import nodes_serve_their_queues

Made = Callable[..., Kafka]


async def test_two_members_share_the_partitions_and_read_everything_once(kafka: Kafka, prefix: str) -> None:
    topic = f"{prefix}.q.default"
    create_topic(kafka.bootstrap(), topic, 6)
    async with member(kafka.bootstrap(), prefix) as one, member(kafka.bootstrap(), prefix) as other:
        await one.until(lambda: len(one.at) == 3 and len(other.at) == 3, "three partitions each")
        assert set(one.at).isdisjoint(other.at)
        assert one.group.others == dict.fromkeys(other.at, "default")
        for partition in range(6):
            await asyncio.to_thread(
                produce,
                kafka.bootstrap(),
                topic,
                task_values(range(1 + partition * 100, 101 + partition * 100)),
                partition,
            )
        both = lambda: len(one.seen) + len(other.seen) >= 600  # noqa: E731
        await asyncio.gather(one.until(both, "all"), other.until(both, "all"))
        assert sorted(task_id for _, _, task_id in one.seen + other.seen) == list(range(1, 601))


async def test_a_member_reads_only_the_queues_that_it_serves(kafka: Kafka, prefix: str) -> None:
    for number, queue in enumerate(("default", "mail")):
        create_topic(kafka.bootstrap(), f"{prefix}.q.{queue}", 2)
        values = task_values(range(1 + 10 * number, 6 + 10 * number), queue)
        produce(kafka.bootstrap(), f"{prefix}.q.{queue}", values, 0)
    async with member(kafka.bootstrap(), prefix, queues=frozenset({"mail"})) as one:
        await one.until(lambda: len(one.seen) == 5, "its own tasks")
        assert set(one.group.queues.values()) == {"mail"}
        async with member(kafka.bootstrap(), prefix) as other:
            await other.until(lambda: len(other.seen) >= 5, "the others")
            assert "default" in other.group.queues.values()
            assert set(one.group.queues.values()) <= {"mail"}


@pytest.mark.nightly
@pytest.mark.search  # the test before this one has Kafka's part, and tests/cluster the nodes' part
def test_each_node_takes_only_tasks_of_the_queues_that_it_serves(kafka: Kafka, tmp_path: Path) -> None:
    with KafkaCluster(tmp_path, kafka.bootstrap()) as cluster:
        nodes_serve_their_queues(cluster)


@pytest.mark.nightly  # tests/unit has the rules of the watch
def test_partitions_that_another_program_holds_are_reported_and_their_tasks_run_later(
    kafka: Kafka, tmp_path: Path
) -> None:
    with working(tmp_path, kafka.bootstrap(), nodes=2, settings={"stall_ms": 2_000}) as cluster:

        def stuck() -> list[tuple[str, list[str]]]:
            status = cluster.status() or {"stuck": [{"cause": "no answer", "queues": []}]}
            return [(stall["cause"], stall["queues"]) for stall in status["stuck"]]

        protocol = CLASSIC if tested_version().startswith("3.") else NEW
        settings = member_settings({"bootstrap.servers": kafka.bootstrap()}, cluster.prefix, protocol)
        stranger = Consumer(settings | {"auto.offset.reset": "latest"})
        try:
            stranger.subscribe([cluster.topic])
            eventually("it has partitions", lambda: stranger.poll(0.1) or stranger.assignment())
            ids = cluster.produce(stranger.assignment()[0].partition, 5)
            eventually("they are reported", lambda: stuck() == [("no_owner", ["default"])])
            titles = [need["title"] for need in cluster.api().get("/v1/attention")["needs"]]
            assert "No node reads some partitions of the task log" in titles
            assert cluster.effects_of(ids) == [0] * 5
        finally:
            stranger.close()
        eventually("the report ends", lambda: stuck() == [])
        eventually("the tasks have run", lambda: all(cluster.effects_of(ids)))
        assert cluster.effects_of(ids) == [1] * 5


async def test_only_the_cluster_that_owns_the_log_is_given_its_partitions(
    kafka: Kafka, prefix: str, tmp_path: Path
) -> None:
    def place(cluster_id: str) -> LogAddress:
        url = f"kafka://{kafka.bootstrap()}/{prefix}"
        return LogAddress(url=url, directory=tmp_path, cluster_id=cluster_id, partitions=4)

    async with joined(PLUGIN.group(place("a" * 32))) as owner:
        await owner.until(lambda: len(owner.at) == 4, "all partitions")
        async with joined(PLUGIN.group(place("b" * 32))) as stranger:
            await stranger.until(lambda: stranger.group.trouble, "the reason")
            assert f"belongs to cluster {'a' * 32}, not to {'b' * 32}" in stranger.group.trouble
            assert stranger.assignments == []
            name = Names(prefix).group
            client = admin(kafka.bootstrap())
            group = client.describe_consumer_groups([name])[name].result(ANSWER_S)
            assert len(group.members) == 1


async def test_who_leaves_is_succeeded_from_the_committed_positions(kafka: Kafka, prefix: str) -> None:
    topic = f"{prefix}.q.default"
    create_topic(kafka.bootstrap(), topic, 2)
    for partition in range(2):
        produce(
            kafka.bootstrap(), topic, task_values(range(1 + partition * 50, 51 + partition * 50)), partition
        )
    async with member(kafka.bootstrap(), prefix) as one:
        await one.until(lambda: len(one.seen) == 100, "all is read")
        one.group.commit({0: 20, 1: 50})
        async with member(kafka.bootstrap(), prefix) as other:
            one.group.want(False)
            assert one.group.positions == {}
            await other.until(lambda: len(other.at) == 2, "both partitions")
            await other.until(lambda: len(other.seen) >= 30, "what was not committed")
            assert sorted(task_id for _, _, task_id in other.seen) == list(range(21, 51))
            # What is no longer its own, it cannot commit: the successor's word counts.
            one.group.commit({0: 0, 1: 0})


@pytest.mark.parametrize("refused", [{0}, {0, 1}])
async def test_a_commit_that_the_broker_refuses_is_sent_again_though_no_further_task_comes(
    kafka: Kafka, prefix: str, monkeypatch: pytest.MonkeyPatch, refused: set[int]
) -> None:
    """A broker refuses commits while it starts. Here it refuses them because their metadata is too long."""
    topic = f"{prefix}.q.default"
    create_topic(kafka.bootstrap(), topic, 2)
    produce(kafka.bootstrap(), topic, task_values(range(1, 11)), 0)
    produce(kafka.bootstrap(), topic, task_values(range(11, 22)), 1)
    ends = {0: 10, 1: 11}
    too_long = {ends[number]: ["x" * 5_000] * 2 for number in refused}
    metadata = QueueMarks.metadata
    monkeypatch.setattr(
        QueueMarks,
        "metadata",
        lambda marks, at: too_long[at].pop() if too_long.get(at) else metadata(marks, at),
    )
    places = [TopicPartition(topic, number) for number in ends]
    async with member(kafka.bootstrap(), prefix) as one:
        await one.until(lambda: len(one.seen) == 21, "all is read")
        one.group.commit(ends)
        with Consumer({"bootstrap.servers": kafka.bootstrap(), "group.id": prefix}) as client:
            await one.until(
                lambda: {each.partition: each.offset for each in client.committed(places, ANSWER_S)} == ends,
                "the broker has the positions",
            )
    assert not any(too_long.values())


async def test_markers_of_transactions_are_gaps_and_a_partition_that_ends_with_one_is_read_to_its_end(
    kafka: Kafka, prefix: str
) -> None:
    topic = f"{prefix}.q.default"
    create_topic(kafka.bootstrap(), topic, 1)
    producer = Producer({"bootstrap.servers": kafka.bootstrap(), "transactional.id": prefix})
    producer.init_transactions(ANSWER_S)
    for at, end in enumerate(
        (producer.commit_transaction, producer.abort_transaction, producer.commit_transaction)
    ):
        producer.begin_transaction()
        for value in task_values([10 * at + 1, 10 * at + 2]):
            producer.produce(topic, value, partition=0)
        producer.flush(ANSWER_S)  # what is aborted has been stored as well
        end(ANSWER_S)
    async with member(kafka.bootstrap(), prefix) as one:
        await one.until(lambda: one.at.get(0) == 9, "the end, behind the last marker")
        assert [task_id for _, _, task_id in one.seen] == [1, 2, 21, 22]
        assert sum(gap.count for gap in one.gaps) == 5


async def test_a_partition_that_nobody_reads_is_paused_and_the_others_go_on(
    kafka: Kafka, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kafka_buffers, "TASKS_HIGH", 500)
    topic = f"{prefix}.q.default"
    create_topic(kafka.bootstrap(), topic, 2)
    produce(kafka.bootstrap(), topic, task_values(range(1, 20_001)), 0)
    produce(kafka.bootstrap(), topic, task_values(range(20_001, 25_001)), 1)
    async with member(kafka.bootstrap(), prefix) as one:
        await one.until(lambda: len(one.at) == 2, "both partitions")
        ignored = one.at.pop(0)
        await one.until(lambda: len(one.seen) == 5_000, "partition 1")
        held = one.group._buffers._partitions[0]
        assert held.tasks <= 500 + kafka_group.RECORDS_MAX
        one.at[0] = ignored
        await one.until(lambda: len(one.seen) == 25_000, "partition 0, after all")
        assert sorted(task_id for _, _, task_id in one.seen) == list(range(1, 25_001))


@pytest.mark.nightly
async def test_a_partition_that_lost_its_newest_tasks_and_has_grown_since_stops_until_a_person_accepts_it(
    mortal_kafka: Kafka,
) -> None:
    """A single broker loses them in a power cut, and several in an unclean election."""
    broker = mortal_kafka
    topic = "lost.q.default"
    create_topic(broker.bootstrap(), topic, 1)
    produce(broker.bootstrap(), topic, task_values(range(1, 401)), 0)
    produce(broker.bootstrap(), topic, task_values(range(401, 601)), 0)

    async with member(broker.bootstrap(), "lost") as one:
        await one.until(lambda: len(one.seen) == 600, "all is read")
        one.group.commit({0: 600})
    lose_tail(broker, topic, {0: 400})
    produce(broker.bootstrap(), topic, task_values(range(601, 1101)), 0)

    for _ in range(2):  # the alarm is there again after a restart
        async with member(broker.bootstrap(), "lost") as two:
            await two.until(lambda: two.group.stuck, "the alarm")
            assert two.group.stuck == {0: (600, 0)}
            assert "its newest tasks" in two.group.trouble
            assert two.seen == []
    async with member(broker.bootstrap(), "lost") as three:
        await three.until(lambda: three.group.skip(0), "the alarm")
        await three.until(lambda: len(three.seen) == 900, "what there is")
        assert [each for _, _, each in three.seen] == [*range(1, 401), *range(601, 1101)]


@pytest.mark.nightly
async def test_tasks_that_come_to_the_places_of_lost_ones_after_a_restart_run_when_the_loss_is_accepted_once(
    mortal_kafka: Kafka,
) -> None:
    """Partition 0 has lost one task, so that reading begins right at its end; partition 1 has lost three."""
    broker = mortal_kafka
    topic = "replaced.q.default"
    create_topic(broker.bootstrap(), topic, 2)
    for partition in range(2):
        for some in (range(7), [7], [8], [9]):
            ids = [1 + 100 * partition + n for n in some]
            produce(broker.bootstrap(), topic, task_values(ids), partition)
    async with member(broker.bootstrap(), "replaced") as one:
        await one.until(lambda: len(one.seen) == 20, "all is read")
        one.group.commit({0: 10, 1: 10})
    await asyncio.to_thread(lose_tail, broker, topic, {0: 9, 1: 7})
    async with member(broker.bootstrap(), "replaced") as two:
        await two.until(lambda: two.group.stuck == {0: (10, 0), 1: (10, 0)}, "both alarms")
        for partition in range(2):
            ids = range(50 + 100 * partition, 55 + 100 * partition)
            await asyncio.to_thread(produce, broker.bootstrap(), topic, task_values(ids), partition)
        assert two.seen == []
        two.at.clear()
        assert two.group.skip(0)
        assert two.group.skip(1)
        await two.until(lambda: len(two.seen) == 26, "what there is")
        assert sorted(task_id for _, _, task_id in two.seen) == [
            *range(1, 10), *range(50, 55), *range(101, 108), *range(150, 155)
        ]  # fmt: skip
        assert two.group.stuck == {}


async def test_other_records_below_the_committed_position_are_a_loss_even_if_their_epoch_is_the_same(
    kafka: Kafka, prefix: str
) -> None:
    """As a single broker of Kafka 3.9 leaves it. Here another topic gets the commit, which needs no restart."""
    for name, first in ((prefix, 1), (f"{prefix}-b", 101)):
        create_topic(kafka.bootstrap(), f"{name}.q.default", 1)
        produce(kafka.bootstrap(), f"{name}.q.default", task_values(range(first, first + 10)), 0)
    async with member(kafka.bootstrap(), prefix) as one:
        await one.until(lambda: len(one.seen) == 10, "all is read")
        one.group.commit({0: 10})
    with Consumer({"bootstrap.servers": kafka.bootstrap(), "group.id": prefix}) as client:
        (done,) = client.committed([TopicPartition(f"{prefix}.q.default", 0)], ANSWER_S)
    copy = TopicPartition(f"{prefix}-b.q.default", 0, done.offset, done.metadata, done.leader_epoch)
    commit_positions(kafka.bootstrap(), f"{prefix}-b", [copy])
    async with member(kafka.bootstrap(), f"{prefix}-b") as two:
        await two.until(lambda: two.group.stuck, "the alarm")
        assert two.group.stuck == {0: (10, 0)}


@pytest.mark.nightly
@pytest.mark.parametrize("protocol", ["classic", "auto"])
async def test_a_member_that_outlives_the_broker_notices_which_partition_has_lost_tasks_and_has_grown_since(
    mortal_kafka: Kafka, monkeypatch: pytest.MonkeyPatch, protocol: str
) -> None:
    """Both partitions are full, so that the member fetches nothing until they have grown."""
    monkeypatch.setattr(kafka_buffers, "TASKS_HIGH", 8)
    broker = mortal_kafka
    topic = f"outlived-{protocol}.q.default"
    create_topic(broker.bootstrap(), topic, 2)
    for partition in range(2):
        for some in (range(1, 6), range(6, 11)):
            produce(broker.bootstrap(), topic, task_values(100 * partition + n for n in some), partition)
    settings = {"session.timeout.ms": "60000"}
    async with member(
        broker.bootstrap(), f"outlived-{protocol}", protocol=protocol, settings=settings
    ) as one:
        await one.until(lambda: len(one.at) == 2, "both partitions")
        starts = one.at
        one.at = {}
        await one.until(lambda: all(one.group._buffers.fetched_up_to(n) == 10 for n in starts), "fetched")
        one.group.commit({0: 10, 1: 10})
        await asyncio.to_thread(lose_tail, broker, topic, {0: 5})
        for partition in range(2):
            ids = range(100 * partition + 11, 100 * partition + 21)
            await asyncio.to_thread(produce, broker.bootstrap(), topic, task_values(ids), partition)
        one.at = starts
        await one.until(lambda: one.group.stuck and one.at.get(1) == 20, "the alarm, and the other partition")
        assert one.group.stuck == {0: (10, 0)}
        assert [each for number, _, each in one.seen if number == 1] == list(range(101, 121))


async def test_a_partition_that_was_full_when_it_was_taken_away_is_read_when_it_comes_back(
    kafka: Kafka, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kafka_buffers, "TASKS_HIGH", 8)
    topic = f"{prefix}.q.default"
    create_topic(kafka.bootstrap(), topic, 2)
    for partition in range(2):
        produce(
            kafka.bootstrap(), topic, task_values(range(1 + partition * 10, 11 + partition * 10)), partition
        )
    async with member(kafka.bootstrap(), prefix) as one:
        monkeypatch.setattr(one, "read", lambda: False)
        await one.until(
            lambda: all(one.group._buffers.fetched_up_to(n) == 10 for n in range(2)), "both are full"
        )
        async with member(kafka.bootstrap(), prefix) as other:
            await other.until(lambda: len(one.at) == len(other.at) == 1, "one each")
        monkeypatch.undo()
        await one.until(lambda: len(one.seen) == 20, "all is read")


def refused_twice(consume, before_offset, delivered):
    """Lets a new connection restart the read while the client still holds the refusal of the first one.

    The second refusal arrives together with the record at this offset."""
    held = []

    def refusals(records):
        return [each for each in records if each.error() == KafkaError._AUTO_OFFSET_RESET]

    def consume_late(group, count, timeout_s):
        records = consume(group, count, timeout_s)
        if refusals(records) and not held:
            group._assigned.read_again([])
            held.append(eventually("the second refusal", lambda: refusals(consume(group, 1, 0.1))))
        elif held and any(not each.error() and each.offset() == before_offset for each in records):
            records = held[0] + records
            delivered.extend(held[0])
            held[0] = []
        return records

    return consume_late


@pytest.mark.parametrize("refusal_before", [None, 10, 11])
async def test_retention_that_deletes_up_to_the_position_while_a_partition_is_taken_over_is_no_loss(
    kafka: Kafka, prefix: str, monkeypatch: pytest.MonkeyPatch, refusal_before: int | None
) -> None:
    topic = f"{prefix}.q.default"
    create_topic(kafka.bootstrap(), topic, 1)
    produce(kafka.bootstrap(), topic, task_values(range(1, 11)), 0)
    low = AssignedPartitions._low

    def is_overtaken(assigned: AssignedPartitions, number: int) -> int:
        found = low(assigned, number)
        client = admin(kafka.bootstrap())
        for deleted in client.delete_records([TopicPartition(topic, 0, 10)]).values():
            deleted.result(ANSWER_S)
        return found

    async with member(kafka.bootstrap(), prefix) as one:
        await one.until(lambda: len(one.seen) == 10, "all is read")
        one.group.commit({0: 10})
    monkeypatch.setattr(AssignedPartitions, "_low", is_overtaken)
    delivered = []
    if refusal_before:
        monkeypatch.setattr(
            kafka_group.Group,
            "_consume",
            refused_twice(kafka_group.Group._consume, refusal_before, delivered),
        )
    async with member(kafka.bootstrap(), prefix) as two:
        await two.until(lambda: two.at, "the partition")
        for task in (11, 12):
            await asyncio.to_thread(produce, kafka.bootstrap(), topic, task_values([task]), 0)
            await two.until(lambda task=task: two.at.get(0) == task or two.group.stuck, "the next task")
        assert two.seen == [(0, 10, 11), (0, 11, 12)]
        assert bool(delivered) == bool(refusal_before)
        assert two.group.trouble == ""


async def test_a_member_that_is_overtaken_by_deletion_is_stuck_too(
    kafka: Kafka, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kafka_buffers, "TASKS_HIGH", 100)
    topic = f"{prefix}.q.default"
    create_topic(kafka.bootstrap(), topic, 1)
    values = [value[:-2] + b',"pad":"' + b"x" * 20_000 + b'"}}' for value in task_values(range(1, 2_001))]
    produce(kafka.bootstrap(), topic, values, 0)
    settings = {"queued.max.messages.kbytes": 1024, "fetch.message.max.bytes": 100_000}
    async with member(kafka.bootstrap(), prefix, settings=settings) as one:
        await one.until(lambda: one.at, "the partition")
        number, at = one.at.popitem()
        await one.until(lambda: one.group._buffers._partitions[number].paused, "it is full")
        client = admin(kafka.bootstrap())
        for deleted in client.delete_records([TopicPartition(topic, 0, 1_990)]).values():
            deleted.result(ANSWER_S)
        one.at[number] = at
        await one.until(lambda: one.group.stuck and not one.group.positions, "the alarm, and no partition")
        high = len(one.seen)
        assert high < 1_990
        assert one.group.stuck == {0: (high, 1_990)}


async def test_a_queue_that_comes_later_is_found(
    kafka: Kafka, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kafka_group, "TOPICS_S", 0.2)
    create_topic(kafka.bootstrap(), f"{prefix}.q.default", 1)
    async with member(kafka.bootstrap(), prefix) as one:
        await one.until(lambda: one.at, "the first queue")
        await asyncio.to_thread(create_topic, kafka.bootstrap(), f"{prefix}.q.mail", 1)
        await asyncio.to_thread(produce, kafka.bootstrap(), f"{prefix}.q.mail", task_values([7], "mail"), 0)
        await one.until(lambda: one.seen, "the task of the second")
        assert len(one.at) == 2


async def test_reading_where_nothing_was_fetched_begins_a_new_membership(kafka: Kafka, prefix: str) -> None:
    topic = f"{prefix}.q.default"
    create_topic(kafka.bootstrap(), topic, 1)
    produce(kafka.bootstrap(), topic, task_values(range(1, 11)), 0)
    async with member(kafka.bootstrap(), prefix) as one:
        await one.until(lambda: len(one.seen) == 10, "all is read")
        one.read()  # from the end, so that what lies below leaves the buffer
        one.at[0] = 3  # a node goes back to the tasks that it has left in the log
        one.read()
        assert one.seen[10:] == one.seen[3:10]
        one.at[0] = 11  # a jump forward would lose a task
        one.read()
        assert one.group.positions == {}
        one.group.want(True)
        one.at.clear()
        one.seen.clear()
        await one.until(lambda: len(one.seen) == 10, "all is read again, from the committed position")


async def test_a_failure_while_partitions_are_taken_over_begins_a_new_membership(
    kafka: Kafka, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = f"{prefix}.q.default"
    create_topic(kafka.bootstrap(), topic, 2)
    produce(kafka.bootstrap(), topic, task_values(range(1, 11)), 0)
    failures = iter(range(2))
    low = AssignedPartitions._low

    def fails_twice(assigned: AssignedPartitions, number: int) -> int:
        if next(failures, None) is not None:
            assigned._client().get_watermark_offsets(TopicPartition(topic, 99), timeout=0.01, cached=False)
        return low(assigned, number)

    monkeypatch.setattr(AssignedPartitions, "_low", fails_twice)

    async with member(kafka.bootstrap(), prefix) as one:
        await one.until(lambda: len(one.seen) == 10, "all is read")
        assert one.group.trouble == ""
    assert next(failures, None) is None, "it did fail"


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
async def test_members_share_partitions_with_both_protocols(kafka: Kafka, prefix: str, protocol: str) -> None:
    if protocol == "consumer" and tested_version().startswith("3."):
        pytest.skip("it came with Kafka 4.0")
    topic = f"{prefix}.q.default"
    create_topic(kafka.bootstrap(), topic, 4)
    async with member(kafka.bootstrap(), prefix, protocol=protocol) as one:
        await one.until(lambda: len(one.at) == 4, "all partitions")
        async with member(kafka.bootstrap(), prefix, protocol=protocol) as other:
            both = lambda: len(one.at) == 2 and len(other.at) == 2  # noqa: E731
            await asyncio.gather(one.until(both, "half each"), other.until(both, "half each"))
            # The one that stays keeps what it has: cooperative, nothing is taken away and given back.
            assert all(len(each) >= 2 for each in one.assignments)
        await one.until(lambda: len(one.at) == 4, "all again")


@pytest.mark.nightly
async def test_a_node_that_restarts_after_the_brokers_were_upgraded_joins_those_that_did_not(
    kafka: Kafka, prefix: str
) -> None:
    create_topic(kafka.bootstrap(), f"{prefix}.q.default", 4)
    async with member(kafka.bootstrap(), prefix, protocol="classic") as one:
        await one.until(lambda: len(one.at) == 4, "all partitions")
        async with member(kafka.bootstrap(), prefix) as other:
            await other.until(lambda: len(one.at) == len(other.at) == 2, "half each")
            assert (one.group.outside, other.group.outside) == ("", "")


async def test_a_member_without_partitions_is_not_outside_of_the_group(
    kafka: Kafka, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kafka_group, "TOPICS_S", 0.2)
    create_topic(kafka.bootstrap(), f"{prefix}.q.default", 1)
    may_join = False

    def claim() -> None:
        if not may_join:
            raise LogUnusable("not now")

    async with member(kafka.bootstrap(), prefix) as one:
        await one.until(lambda: one.at, "the only partition")
        async with member(kafka.bootstrap(), prefix, claim=claim) as other:
            await other.until(lambda: other.group.outside == "the consumer group: not now", "the reason")
            may_join = True
            await other.until(lambda: not other.group.outside, "it is a member")
            assert len(one.at) + len(other.at) <= 1


@pytest.mark.nightly
async def test_a_node_that_the_brokers_do_not_let_join_says_so(
    private_kafka: Made, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kafka_group, "TOPICS_S", 0.2)
    monkeypatch.setattr(kafka_group, "JOIN_S", 1.0)
    lonely = private_kafka(settings={"offsets.topic.replication.factor": "3"})  # Kafka's default
    create_topic(lonely.bootstrap(), "lonely.q.default", 2)
    for protocol in ("classic", "auto"):
        async with member(lonely.bootstrap(), "lonely", protocol=protocol) as one:
            await one.until(lambda: one.group.outside, "the reason")
            assert "have not let this node join 'lonely' within 1 s" in one.group.outside


@pytest.mark.nightly
async def test_a_broker_without_the_new_protocol_gets_the_classic_one(private_kafka: Made) -> None:
    old = private_kafka(settings={"group.coordinator.rebalance.protocols": "classic"})
    create_topic(old.bootstrap(), "old.q.default", 2)
    produce(old.bootstrap(), "old.q.default", task_values(range(1, 6)), 0)
    async with member(old.bootstrap(), "old") as one:
        await one.until(lambda: len(one.seen) == 5, "all is read")
        assert one.group.protocol == "classic"
