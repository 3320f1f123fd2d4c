"""What each release stored in Kafka opens whole: tasks in each state, positions, results, and the index."""

from __future__ import annotations

from pathlib import Path

import pytest

from oncekeeper.chaos.local_kafka.broker import Kafka
from tests.support.kafka_broker import delete_topics
from tests.support.old_services import go_on, prefix_of, put_into_kafka
from tests.support.releases import FIRST, LAST, SECOND, THIRD

EFFECTS = ["ann", "dead", "delayed", "paused", "suspect", "waiting", "waiting-without-id", "without-id"]


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("release", "more"), [(FIRST, []), *((each, ["sent-to-ann"]) for each in (SECOND, THIRD, LAST))]
)
def test_the_tasks_of_a_release_are_what_they_were_and_each_takes_effect_once(
    kafka: Kafka, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, release: str, more: list[str]
) -> None:
    try:
        put_into_kafka(tmp_path, release, kafka.bootstrap())
        assert go_on(tmp_path, monkeypatch) == sorted(EFFECTS + more)
    finally:
        delete_topics(kafka.bootstrap(), prefix_of(release))
    if release != FIRST:
        assert "rebuilt" not in (tmp_path / "oncekeeper-data/nodes/n1/node.log").read_text()
