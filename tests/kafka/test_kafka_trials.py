"""The demo and the bench on real brokers, as small as they go: whole, right, and never how fast."""

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.local_kafka.broker import Kafka
from oncekeeper.chaos.local_kafka.trial import Trial, check_log, trial_log
from oncekeeper.node.cluster.config import ConfigError
from oncekeeper.node.cluster.directory import open_cluster
from tests.support.cli_shop import oncekeeper
from tests.support.kafka_broker import create_topic, topics


@pytest.mark.nightly
def test_every_order_takes_effect_once_while_leader_workers_and_broker_are_killed(tmp_path):
    home = tmp_path / "demo"
    found = oncekeeper(tmp_path, "demo", "--log", "kafka", "--orders", "1000", "--dir", str(home))
    assert list(found) == [
        "submitted", "effects", "lost", "twice", "suspects", "failover_ms", "broker_restarts", "wall_s",
    ]  # fmt: skip
    assert (found["submitted"], found["effects"], found["lost"], found["twice"]) == (1000, 1000, 0, 0)
    assert found["broker_restarts"] == 1
    assert open_cluster(home / "cluster").running() == {}
    assert Kafka.open(home / "kafka").running == []


@pytest.mark.nightly
def test_the_bench_measures_on_a_broker_that_is_there_and_cleans_up_after_itself(kafka, tmp_path):
    log = f"kafka://{kafka.bootstrap()}"
    found = oncekeeper(tmp_path, "bench", "--log", log, "--quick", "--tasks", "1000", "--only", "tasks")
    assert [row["group"] for row in found["rows"]] == ["tasks"] * 4
    assert [topic for topic in topics(kafka.bootstrap()) if topic.startswith("bench")] == []


@pytest.mark.nightly
def test_a_prefix_of_the_trials_own_is_deleted_and_nobody_elses(kafka, prefix, tmp_path):
    create_topic(kafka.bootstrap(), f"{prefix}.mine")
    with trial_log(f"kafka://{kafka.bootstrap()}", tmp_path, prefix) as trial:
        made = trial.url.rpartition("/")[2]
        assert made.startswith(f"{prefix}-")
        create_topic(kafka.bootstrap(), f"{made}-nodes.q.default")
    eventually(
        "the broker has learned of it", lambda: topics(kafka.bootstrap(), prefix) == [f"{prefix}.mine"]
    )
    with trial_log(f"kafka://{kafka.bootstrap()}/{prefix}", tmp_path, "other") as trial:
        assert trial == Trial(f"kafka://{kafka.bootstrap()}/{prefix}")
    assert topics(kafka.bootstrap(), prefix) == [f"{prefix}.mine"]


@pytest.mark.parametrize(
    "log", ["sqlite", "rabbit://x", "kafka://", "kafka://h:99999", "kafka://me:Geheim@h:1"]
)
def test_a_log_that_cannot_be_is_refused_by_its_name(log):
    with pytest.raises(ConfigError, match="log=") as refused:
        check_log(log)
    assert "Geheim" not in str(refused.value)


@pytest.mark.parametrize("command", ["demo", "bench"])
def test_what_no_trial_can_run_on_is_bad_usage(command, tmp_path):
    assert oncekeeper(tmp_path, command, "--log", "kafka://h:99999", expect=2)["field"] == "log"


def test_a_broker_that_is_not_there_is_told_before_any_node_starts(tmp_path):
    refused = oncekeeper(tmp_path, "demo", "--log", "kafka://127.0.0.1:1", "--dir", "demo", expect=1)
    assert "127.0.0.1:1" in refused["error"]
    assert not (tmp_path / "demo" / "cluster").exists()
