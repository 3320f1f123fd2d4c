"""Handles of tasks with a rule for their value, on Kafka, which finds no task that a position has passed."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from oncekeeper import Client
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.local_kafka.broker import Kafka
from oncekeeper.errors import ResultTimeout
from oncekeeper.log.kafka.log import open_kafka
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
