"""Handles of tasks with a rule for their value, on Kafka, which finds no task that a position has passed."""

from __future__ import annotations

import json
from contextlib import closing
from pathlib import Path

import pytest
from confluent_kafka import Producer

from oncekeeper import Client
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.local_kafka.broker import Kafka
from oncekeeper.errors import ResultTimeout
from oncekeeper.log.kafka.log import open_kafka
from oncekeeper.message.times import wall_ms
from oncekeeper.raft.ledger.versions import NEWEST
from tests.support.places import cluster_up

APP = """
from oncekeeper import App

app = App("docs")


@app.task(name="save", per="doc", debounce="1h", on_doubt="rerun")
def save(doc: int, text: str) -> None: ...
"""


@pytest.mark.nightly
def test_a_merged_task_and_its_lead_in_the_store_are_known(kafka: Kafka, prefix: str, tmp_path: Path) -> None:
    (tmp_path / "docs.py").write_text(APP)
    url = f"kafka://{kafka.bootstrap()}/{prefix}"
    options = "--nodes", "1", "--log", url, "--partitions", "2", "--kafka-replication", "1"
    with (
        cluster_up(tmp_path, "docs:app", *options),
        closing(Client(tmp_path / "oncekeeper-data")) as client,
        closing(open_kafka(url)) as log,
    ):
        merged, lead = (client.submit("docs.save", {"doc": 7, "text": text}) for text in ("old", "new"))
        eventually("the positions have passed both", lambda: log.committed() == log.ends())
        for handle in (lead, merged):
            with pytest.raises(ResultTimeout):
                handle.result(timeout=0.1)
        info = merged.info()
        assert (info.state, info.handler, info.merged_into) == ("delayed", "docs.save", lead.id)


ORDERED_APP = """
from pathlib import Path

from oncekeeper import App

app = App("bank")


@app.task(per="account", ordered=True)
def book(account: int, number: int) -> None:
    with Path(__file__).with_name("booked").open("a") as file:
        print(number, file=file)
"""


@pytest.mark.nightly
def test_the_records_of_another_producer_keep_their_order_across_partitions(
    kafka: Kafka, prefix: str, tmp_path: Path
) -> None:
    (tmp_path / "bank.py").write_text(ORDERED_APP)
    (booked := tmp_path / "booked").touch()
    url = f"kafka://{kafka.bootstrap()}/{prefix}"
    options = "--nodes", "1", "--log", url, "--partitions", "4", "--kafka-replication", "1"
    with cluster_up(tmp_path, "bank:app", *options), closing(Client(tmp_path / "oncekeeper-data")) as client:
        eventually(
            "the ledger is raised", lambda: client.request("GET", "/v1/node")["ledger_version"] == NEWEST
        )
        client.request("POST", "/v1/queues/default/pause", json={})
        producer = Producer({"bootstrap.servers": kafka.bootstrap()})
        began_ms = wall_ms() - 1_000
        for number in range(40):
            task = json.dumps({"handler": "bank.book", "body": {"account": 7, "number": number}})
            producer.produce(
                f"{prefix}.q.default", task, partition=number % 7 % 4, timestamp=began_ms + number
            )
        assert producer.flush(30) == 0
        client.request("POST", "/v1/queues/default/resume", json={})
        eventually("all have run", lambda: len(booked.read_text().split()) == 40)
    assert [*map(int, booked.read_text().split())] == [*range(40)]
