"""Nodes or brokers that are put back from a backup, while the others are not."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.local_kafka.broker import Kafka
from oncekeeper.log.kafka import plugin
from oncekeeper.node.cluster.config import load_config
from tests.support.kafka_broker import Private, delete_topics
from tests.support.real_kafka import GROUP_SESSION, working
from tests.support.restored_suite import (
    a_lost_log_stops_the_node_until_a_person_accepts_that,
    a_task_in_doubt_that_the_log_has_lost_is_shown,
    nodes_go_back_and_the_log_does_not,
    the_log_goes_back_and_the_nodes_do_not,
    the_nodes_go_back_and_the_log_knows_of_later_reschedules,
)

pytestmark = pytest.mark.nightly


@pytest.mark.parametrize(
    "story", [nodes_go_back_and_the_log_does_not, the_nodes_go_back_and_the_log_knows_of_later_reschedules]
)
def test_nodes_put_back_from_a_backup_learn_from_kafka_what_has_run(
    kafka: Kafka, tmp_path: Path, story
) -> None:
    with working(tmp_path, kafka.bootstrap(), nodes=1) as cluster:
        story(cluster, tmp_path)
    delete_topics(kafka.bootstrap(), cluster.prefix)


@pytest.mark.parametrize(
    "story", [the_log_goes_back_and_the_nodes_do_not, a_task_in_doubt_that_the_log_has_lost_is_shown]
)
def test_a_broker_put_back_from_a_copy_runs_nothing_twice(
    private_kafka: Private, tmp_path: Path, story
) -> None:
    kafka = private_kafka(settings=GROUP_SESSION)

    def copy() -> None:
        kafka.kill()
        shutil.copytree(kafka.dir, tmp_path / "copy")
        kafka.start()

    def put_back() -> None:
        kafka.kill()
        shutil.rmtree(kafka.dir)
        shutil.copytree(tmp_path / "copy", kafka.dir)
        kafka.start()

    with working(tmp_path, kafka.bootstrap(), nodes=1) as cluster:
        story(cluster, copy, put_back)


def test_the_broker_knows_where_nodes_take_tasks(
    kafka: Kafka, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with working(tmp_path, kafka.bootstrap(), nodes=1) as cluster:
        place = load_config(cluster.cluster.config_path("n1")).log_place
        with monkeypatch.context() as patch:
            patch.setattr(plugin, "GONE_S", 0)
            found = eventually("the node is a member", lambda: plugin.KafkaPlugin().nodes_at(place))
            assert found == ["127.0.0.1"]
        cluster.kill("n1")
        assert plugin.KafkaPlugin().nodes_at(place) == []
    delete_topics(kafka.bootstrap(), cluster.prefix)


def test_deleted_topics_are_not_replaced_in_silence(kafka: Kafka, tmp_path: Path) -> None:
    with working(tmp_path, kafka.bootstrap(), nodes=1) as cluster:
        a_lost_log_stops_the_node_until_a_person_accepts_that(
            cluster, lambda: delete_topics(kafka.bootstrap(), cluster.prefix)
        )
    delete_topics(kafka.bootstrap(), cluster.prefix)
