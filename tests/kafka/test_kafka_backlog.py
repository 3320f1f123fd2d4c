"""A node on Kafka leaves a long backlog in the log, and reads it again."""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from contextlib import closing
from pathlib import Path

import pytest
from confluent_kafka import TopicPartition

from oncekeeper import Client
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.log.kafka import read_cache
from oncekeeper.log.kafka.plugin import PLUGIN
from oncekeeper.log.plugins import LogAddress
from oncekeeper.node.effects.log_access import GroupLog
from oncekeeper.node.ports import ReadSpan
from tests.support.kafka_broker import ANSWER_S, admin, commit_positions, produce, stored
from tests.support.kafka_member import Member, task_values
from tests.support.log_suite import ids_in
from tests.support.real_kafka import KafkaCluster
from tests.support.searches import first

pytestmark = pytest.mark.nightly


async def test_a_second_read_gets_its_tasks_from_the_broker_and_a_loss_stops_the_partition(
    kafka, prefix, tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.setattr(read_cache, "FIRST_READS_BYTES", 0)
    url = f"kafka://{kafka.bootstrap()}/{prefix}"
    topic = f"{prefix}.q.default"
    address = LogAddress(url=url, directory=tmp_path, cluster_id="a" * 32, partitions=1, index_dir=tmp_path)
    PLUGIN.open(address, create=True).close()
    produce(kafka.bootstrap(), topic, task_values(range(1, 101)), 0)
    commit_positions(kafka.bootstrap(), prefix, [TopicPartition(topic, 0, 0)])

    async def read_again(offset: int) -> list:
        answer = asyncio.get_running_loop().create_future()
        log.read(ReadSpan(0, offset, 1000, 1 << 20), answer.set_result, answer.set_exception)
        return ids_in(await answer)

    with closing(GroupLog(PLUGIN, address)) as log:
        node = Member(log.group)
        log.group.want(True)
        await node.until(lambda: len(node.seen) == 100, "the first read")
        node.read()
        assert await read_again(60) == list(range(61, 101))

        client = admin(kafka.bootstrap())
        for deleted in client.delete_records([TopicPartition(topic, 0, 30)]).values():
            deleted.result(ANSWER_S)
        assert await read_again(10) == []
        log.group.want(True)
        await node.until(lambda: log.group.stuck, "the alarm")
        assert log.group.stuck == {0: (0, 30)}


async def test_a_long_search_does_not_hold_up_delayed_tasks(
    kafka, prefix, tmp_path: Path, monkeypatch
) -> None:
    url = f"kafka://{kafka.bootstrap()}/{prefix}"
    address = LogAddress(url=url, directory=tmp_path, cluster_id="a" * 32, partitions=1, index_dir=tmp_path)
    PLUGIN.open(address, create=True).close()
    is_over = threading.Event()
    with closing(GroupLog(PLUGIN, address)) as log:
        search = asyncio.create_task(log.query(lambda _: is_over.wait(2 * ANSWER_S)))
        await asyncio.sleep(0)
        stops = []
        monkeypatch.setattr(log.delay_index, "expect", lambda: stops.append("until the index is current"))
        await log.delay_index.see(ANSWER_S)
        is_over.set()
        await search
    assert stops == []


APP = """
import os, time
from oncekeeper import App

app = App("shop")

def note(text):
    with open(os.environ["EFFECTS"], "a") as file:
        file.write(text + "\\n")

@app.task(kind="cpu", length="long")
def slow(n: int) -> None:
    time.sleep(0.2)
    note(f"slow {n}")

@app.task(kind="io")
def other() -> None:
    note("other")
"""


@pytest.mark.parametrize("has_keys", first(1, [True, False]))
def test_another_handler_and_an_urgent_task_overtake_a_long_backlog(
    kafka, prefix, tmp_path: Path, monkeypatch, has_keys: bool
) -> None:
    effects = tmp_path / "effects"
    effects.touch()
    (tmp_path / "backlog_shop.py").write_text(APP)
    monkeypatch.setenv("EFFECTS", str(effects))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with KafkaCluster(tmp_path, kafka.bootstrap(), prefix=prefix, nodes=1, app="backlog_shop:app") as cluster:
        cluster.up()
        with Client(cluster.cluster.dir) as client:
            numbers = range(150_000)
            keys = [str(n) for n in numbers] if has_keys else []
            client.submit_many("shop.slow", [{"n": n} for n in numbers], keys=keys)
            client.submit("shop.slow", {"n": -1}, priority=5)
            client.submit("shop.other", {})
        eventually("both have run", lambda: {"other", "slow -1"} <= set(effects.read_text().split("\n")), 60)
        counts = Counter(effects.read_text().splitlines())
        assert (len(counts) < 1_000, set(counts.values())) == (True, {1})
        assert stored(kafka.bootstrap(), f"{prefix}.delay") == []
