"""The first submit of a key decides, in whichever partitions its records stand."""

from __future__ import annotations

import json
import time
from contextlib import suppress

import pytest
from msgspec.structs import replace

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.dedup.ids import Ids, id_text, keyed_id
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.log.fingerprints import arguments_of
from oncekeeper.log.items import NotFinished
from oncekeeper.log.kafka import number_search, reader, scattered_keys
from oncekeeper.log.partitioning import partition_of_key
from oncekeeper.log.port import EndedTask
from oncekeeper.message.envelope import Header
from tests.support.kafka_broker import produce, stored
from tests.support.kafka_delayed import opened
from tests.support.log_suite import keyed, run
from tests.support.real_kafka import PARTITIONS, working
from tests.support.recorder import lines

ACCOUNTS = "tests.support.accounts_app:app"


def send(kafka, topic, partition, *messages):
    """Returns when the clock has passed the timestamps of the records."""
    records = produce(kafka.bootstrap(), topic, [json.dumps(each).encode() for each in messages], partition)
    eventually("a later timestamp", lambda: time.time() * 1000 > records[-1].timestamp()[1] + 1)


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


def test_a_number_is_compared_only_with_records_that_may_have_run_without_a_fingerprint(
    kafka, prefix, tmp_path, monkeypatch
):
    monkeypatch.setattr(number_search, "FIRST_WINDOW", 1)
    topic = f"{prefix}.q.default"

    def task(number, n, **fields):
        return {"handler": "pay", "id": str(number), "body": {"n": n}, **fields}

    signed = {"submitted": "2026-01-01T00:00:00Z", "submitted_by": "web1:17 shop"}
    with opened(f"kafka://{kafka.bootstrap()}/{prefix}", tmp_path / "delays.db", 3) as log:
        send(kafka, topic, 0, task(1, 1, **signed), task(2, 2))
        upgraded_ms = int(time.time() * 1000) - 1
        send(kafka, topic, 0, *(task(number % 4 + 1, 0) for number in range(30)))
        send(kafka, topic, 1, task(3, 3, **signed), task(9, 9, **signed))
        found = log.unbound_tasks(Ids(((1, 4),)), upgraded_ms)
        assert {(*each.ids, json.loads(each.bodies[0])["n"]) for each in found} == {(1, 1), (2, 2), (3, 3)}


def test_the_message_of_an_ended_task_is_that_of_the_submit_which_ran(kafka, prefix, tmp_path, monkeypatch):
    monkeypatch.setattr(number_search, "ENDED_WINDOW", 1)
    topic = f"{prefix}.q.default"
    key = keyed_id("default", "a")

    def found(task_id, n=None):
        arguments = None if n is None else arguments_of(Header("pay"), b'{"n":%d}' % n)
        task = log.ended_task(EndedTask(task_id, "default", claimed_ms, arguments))
        return task and json.loads(task.bodies[0])["n"]

    others = [{"handler": "pay", "body": {"n": 0}}] * 20
    with opened(f"kafka://{kafka.bootstrap()}/{prefix}", tmp_path / "delays.db", 3) as log:
        send(kafka, topic, 0, {"handler": "pay", "id": "7", "body": {"n": 7}})
        send(kafka, topic, 1, {"handler": "pay", "key": "a", "body": {"n": 1}}, *others)
        send(kafka, topic, 0, *others, {"handler": "pay", "key": "a", "body": {"n": 2}})
        claimed_ms = int(time.time() * 1000)
        send(kafka, topic, 2, *others, {"handler": "pay", "key": "a", "body": {"n": 3}})
        log.commit(log.ends())
        assert [found(7), found(key, 1), found(key), found(8)] == [7, 1, 1, None]


def test_only_keys_that_may_stand_in_any_partition_count_as_scattered(kafka, prefix, tmp_path, monkeypatch):
    monkeypatch.setattr(scattered_keys, "BEHIND_MAX", 0)
    topic = f"{prefix}.q.default"
    ours = replace(keyed("a", "b"), submitted_ms=5, submitted_by="shop")
    with opened(f"kafka://{kafka.bootstrap()}/{prefix}", tmp_path / "delays.db", 3) as log:
        log.append([ours])
        send(kafka, topic, 0, {"handler": "pay", "body": {"key": 0}})
        assert not log.has_scattered_keys("default")
        send(kafka, topic, 0, {"handler": "pay", "key": "a", "body": {}})
        assert (log.has_scattered_keys("default"), log.has_scattered_keys("mail")) == (True, False)
        log.commit(log.ends())
        assert not log.has_scattered_keys("default")
        with_rule = replace(ours, per=ValueRule("account", ordered="account").text)
        log.append([replace(with_rule, bodies=(b'{"account":1}',) * 2)])
        assert log.has_scattered_keys("default")


def test_a_search_of_a_backlog_goes_in_steps_that_miss_nothing_and_end_while_tasks_come(
    kafka, prefix, tmp_path, monkeypatch
):
    monkeypatch.setattr(reader, "_ROUND", 4)
    monkeypatch.setattr(reader, "STEP_S", 0)
    topic = f"{prefix}.q.default"
    plain = [{"handler": "pay", "body": {}}] * 20

    def in_steps(search):
        for step in range(30):
            with suppress(NotFinished):
                return search(), step > 1
            log.append_to([(1, run(1 + 10 * step, 10))])  # more than one step reads
        pytest.fail("the search does not end")

    with opened(f"kafka://{kafka.bootstrap()}/{prefix}", tmp_path / "delays.db", 3) as log:
        send(kafka, topic, 0, *plain)
        assert in_steps(lambda: log.has_scattered_keys("default")) == (False, True)
        log.commit(log.ends())
        send(kafka, topic, 0, *plain, {"handler": "pay", "key": "a", "body": {"n": 1}})
        assert in_steps(lambda: log.has_scattered_keys("default")) == (True, True)
        log.commit({1: log.ends()[1]})
        log.append_to([(2, replace(keyed("a"), submitted_ms=5, submitted_by="shop"))])
        read = log.read(2, 0, 100, 1 << 20)
        read_s = time.monotonic()
        found, has_paused = in_steps(lambda: log.earlier_submits(read, read_s))
        assert ([json.loads(first.bodies[0]) for first in found.values()], has_paused) == ([{"n": 1}], True)


@pytest.mark.nightly
def test_a_key_from_python_does_not_pass_an_unread_submit_of_another_producer(kafka, tmp_path):
    with working(tmp_path, kafka.bootstrap(), nodes=1) as cluster:
        cluster.kill(*cluster.nodes)
        keys = [f"k{number}" for number in range(12)]
        for key in keys:
            elsewhere = (partition_of_key(keyed_id("default", key), PARTITIONS) + 1) % PARTITIONS
            first = {"handler": "real.once", "key": key, "body": {"name": "first"}}
            send(kafka, cluster.topic, elsewhere, first)
            cluster.client.submit("real.once", {"name": "later"}, key=key, queue="default")
        cluster.up()
        eventually("all are reported", lambda: cluster.status()["tasks"]["dead"] == len(keys))
        letters = [
            json.loads(each.value())["refused"] for each in stored(cluster.direct, f"{cluster.prefix}.dead")
        ]
        assert {each["key"]: each["body"]["name"] for each in letters} == dict.fromkeys(keys, "later")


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
        shown = cluster.cli("task", "show", of_key["id"])
        assert (shown["key"][0], shown["handler"], "number" in shown["body"]) == ("k", "accounts.book", True)
        assert "cannot be retried" in json.dumps(cluster.cli("why", of_key["id"]))
        assert "task retry" in json.dumps(cluster.cli("why", letter["id"]))
        cluster.cli("task", "retry", letter["id"])
        eventually("the refused task has run", lambda: runs() == sorted([*firsts, (0, 77)]))
        letters = cluster.api().get(f"/v1/tasks/{id_text(keyed_id('default', 'k1'))}/why")["refused_submits"]
        assert len(letters) == 2
        eventually("the positions have passed all", lambda: not cluster.client.task(own.task_id)["body"])
        info = cluster.client.handle(keyed_id("default", "k1")).info()
        assert (info.arguments, info.key, info.submitted is None) == (
            {"number": 1, "account": 1},
            "k1",
            False,
        )
