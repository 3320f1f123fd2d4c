"""Kafka takes large tasks as far as all topics do that a task may pass, and once all nodes can read them."""

from __future__ import annotations

from pathlib import Path

import pytest

from oncekeeper.chaos.local_kafka.broker import Kafka
from oncekeeper.dedup.ids import Ids
from oncekeeper.log.generation import Generation
from oncekeeper.log.kafka.log import open_kafka
from oncekeeper.log.port import ParkedTask, TaskResult, TooLarge, Unsent
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.wire import encode_task
from tests.support.kafka_broker import delete_topics, limit_messages
from tests.support.large_app import APP, send_in_all_ways
from tests.support.real_kafka import KafkaCluster

pytestmark = pytest.mark.nightly

LARGE = TaskBatch(handler="h", ids=Ids(((1, 1),)), bodies=(b'{"x":"%b"}' % (b"y" * 3_000_000),))


def test_a_large_task_needs_new_nodes_and_room_as_a_dead_letter(kafka: Kafka, prefix: str) -> None:
    url = f"kafka://{kafka.bootstrap()}/{prefix}"
    first = open_kafka(url, create=True, partitions=1)
    first.kept_results(LARGE.ids)  # makes their topic
    first.close()
    for name in ("dead", "result"):  # as older releases made them
        limit_messages(kafka.bootstrap(), f"{prefix}.{name}", 2 << 20)
    log = open_kafka(url)
    with pytest.raises(TooLarge, match=r"topic \S+\.dead takes \d+ \(its max\.message\.bytes is 2097152\)"):
        log.check_large([LARGE])
    with pytest.raises(TooLarge, match=r"the result of task 1 .* topic \S+\.result takes"):
        log.keep_results([TaskResult(1, "h", LARGE.bodies[0])])
    dead = ParkedTask("dead", 1, encode_task(LARGE), "it failed", 1)
    with pytest.raises(Unsent, match=r"raise max\.message\.bytes"):
        log.park([dead])  # it is not cut

    limit_messages(kafka.bootstrap(), f"{prefix}.dead", 4 << 20)
    log.put_generation(Generation(ledger_version=5))
    with pytest.raises(Unsent, match="needs all nodes to run this release"):
        log.check_large([LARGE])
    log.put_generation(Generation(ledger_version=6))
    log.check_large([LARGE])
    log.park([dead])
    assert log.find_parked(LARGE.ids) == [dead]
    log.close()


def test_large_tasks_take_every_way_through_a_node(kafka: Kafka, tmp_path: Path) -> None:
    with KafkaCluster(tmp_path, kafka.bootstrap(), nodes=1, app=APP) as cluster:
        send_in_all_ways(cluster)
    delete_topics(kafka.bootstrap(), cluster.prefix)
