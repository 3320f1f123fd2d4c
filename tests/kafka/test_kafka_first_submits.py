"""The first submit of a key decides, in whichever partitions its records stand."""

from __future__ import annotations

import json
import time

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.dedup.ids import id_text, keyed_id
from tests.support.kafka_broker import produce
from tests.support.kafka_delayed import opened
from tests.support.real_kafka import working
from tests.support.recorder import lines

ACCOUNTS = "tests.support.accounts_app:app"


def send(kafka, topic, partition, *messages):
    """Returns when the clock has passed the timestamps of the records."""
    stored = produce(kafka.bootstrap(), topic, [json.dumps(each).encode() for each in messages], partition)
    eventually("a later timestamp", lambda: time.time() * 1000 > stored[-1].timestamp()[1] + 1)


def test_only_the_partition_with_the_later_submit_gives_way(kafka, prefix, tmp_path):
    topic = f"{prefix}.q.default"

    def task(key, n):
        return {"handler": "pay", "key": key, "body": {"n": n}}

    def earlier(partition):
        found = log.earlier_submits(log.read(partition, 0, 100, 1 << 20), time.monotonic())
        return {batch.keys[0]: json.loads(batch.bodies[0])["n"] for batch in found.values()}

    with opened(f"kafka://{kafka.bootstrap()}/{prefix}", tmp_path / "delays.db", 3) as log:
        send(kafka, topic, 2, {"handler": "pay", "body": {"key": 0}}, task("a", 1), task("alone", 2))
        send(kafka, topic, 0, task("b", 3), task("a", 4))
        assert [earlier(0), earlier(2)] == [{"a": 1}, {}]
        send(kafka, topic, 2, task("b", 5), task("a", 6))
        assert [earlier(0), earlier(2)] == [{"a": 1}, {"b": 3}]


@pytest.mark.nightly
def test_later_submits_and_invented_ids_never_run_and_attention_shows_them(kafka, tmp_path):
    with working(tmp_path, kafka.bootstrap(), app=ACCOUNTS) as cluster:

        def book(number, account, key):
            cluster.client.submit("accounts.book", {"number": number, "account": account}, key=key)

        def runs():
            return sorted(tuple(map(int, line.split()[1:])) for line in lines(cluster.home / "runs"))

        own = cluster.client.submit("accounts.book", {"number": 0, "account": 0})
        own.result(60)
        cluster.cli("queue", "pause", "default")
        for round_ in range(2):
            for number in range(1, 13):
                book(number, 20 * round_ + number, f"k{number}")
            time.sleep(0.002)  # timestamps have milliseconds
        cluster.cli("queue", "resume", "default")
        firsts = [(number, number) for number in range(13)]
        eventually("the first submits have run", lambda: len(runs()) >= len(firsts))

        invented = {"handler": "accounts.book", "id": id_text(own.task_id), "body": {"number": 77}}
        send(kafka, cluster.topic, 0, invented)
        cluster.api().post("/v1/tasks", {"handler": "accounts.book", "key": "k1", "body": {"number": 78}})
        eventually("all are reported", lambda: cluster.status()["tasks"]["dead"] == 14)
        assert runs() == firsts
        told = json.dumps(cluster.api().get("/v1/attention"))
        assert "has its key and asks for something else" in told
        assert "belongs to another task" in told

        rows = cluster.cli("task", "list", "--state", "dead")["tasks"]
        assert sum(id_text(keyed_id("default", "k1")) in row["error"] for row in rows) == 2
        (letter,) = (row for row in rows if "belongs to another task" in row["error"])
        of_key = next(row for row in rows if "has its key" in row["error"])
        assert "cannot be retried" in json.dumps(cluster.cli("why", of_key["id"]))
        assert "task retry" in json.dumps(cluster.cli("why", letter["id"]))
        cluster.cli("task", "retry", letter["id"])
        eventually("the refused task has run", lambda: runs() == sorted([*firsts, (0, 77)]))
