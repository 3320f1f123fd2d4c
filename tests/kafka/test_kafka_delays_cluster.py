"""Delayed tasks in a cluster on a real broker: nodes killed at fire time; the whole history judged."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.local_kafka.broker import Kafka
from oncekeeper.dedup.ids import Ids, id_text
from oncekeeper.log.delay_port import ENQUEUE
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.times import wall_ms
from tests.support.kafka_broker import Private
from tests.support.real_kafka import KafkaCluster, working, working_on


@pytest.fixture(scope="module")
def cluster(kafka: Kafka, tmp_path_factory: pytest.TempPathFactory) -> Iterator[KafkaCluster]:
    with working_on(kafka, tmp_path_factory.mktemp("delays")) as running:
        yield running


def submit(cluster: KafkaCluster, count: int, dues_ms: Sequence[int], others: str = ENQUEUE) -> int:
    """``count`` tasks of each due time, as submits store them; what happens then is ``others`` for one of six."""
    start = int(cluster.api().post("/v1/ids", {"count": count * len(dues_ms)})["start"])
    batches = []
    for number, due_ms in enumerate(dues_ms):
        ids = Ids(((start + number * count, count),))
        batches.append(
            TaskBatch(
                queue="default",
                handler="real.once",
                ids=ids,
                bodies=tuple(json.dumps({"name": cluster.name()}).encode() for _ in range(count)),
                due_ms=due_ms,
                then=others if number % 6 == 0 else "",
                submitted_ms=wall_ms(),
            )
        )
        cluster.history.submit(ids, "check", due_ns=due_ms * 1_000_000)
    with closing(cluster.open_log()) as log:
        log.append(batches)
    return count * len(dues_ms)


@pytest.mark.nightly  # tests/unit/node/coordinator/test_second_copies.py shows the same without a broker
def test_the_first_submit_of_a_key_decides_when_its_task_starts(cluster: KafkaCluster) -> None:
    body = {"name": cluster.name()}
    first = cluster.client.submit("real.once", body, key="tomorrow", delay="1d")
    cluster.acknowledged([first.task_id], "real.once")
    for _ in range(2):  # once while the first is on its way to the store, and once when it is there
        cluster.client.submit("real.once", body, key="tomorrow")
        cluster.wait_committed()
    assert (cluster.state(first.task_id), cluster.effects_of([first.task_id])) == ("delayed", [0])
    first.reschedule(delay=0)
    eventually("it has run", lambda: cluster.effects_of([first.task_id]) == [1])


@pytest.mark.nightly
@pytest.mark.search  # test_kafka_delays_faults.py kills each node as its tasks fall due
def test_a_node_that_is_killed_when_its_tasks_are_due_leaves_them_to_others_and_each_runs_once(
    cluster: KafkaCluster,
) -> None:
    began = len(cluster.sink.read())
    due_ms = wall_ms() + 8_000
    tasks = submit(cluster, 50, [due_ms + 20 * number for number in range(60)])
    cluster.wait_committed()
    eventually("some have run", lambda: len(cluster.sink.read()) > began + 100)
    victim = next(iter(cluster.nodes))
    cluster.kill(victim)
    eventually("the others run them all", lambda: len(cluster.sink.read()) >= began + tasks)
    cluster.up(victim)
    cluster.check()
    assert len(cluster.sink.read()) == began + tasks


@pytest.mark.nightly
@pytest.mark.parametrize("crash_at", ["before_defer", "after_defer", "after_fetch", "before_drop"])
def test_a_node_that_is_killed_at_any_step_loses_none_and_none_runs_twice(
    cluster: KafkaCluster, crash_at: str
) -> None:
    began = len(cluster.sink.read())
    victim = next(iter(cluster.nodes))
    cluster.kill(victim)
    cluster.up(victim, crash_at=crash_at)
    # The brokers may still count the killed process as a member, and the other nodes would take all tasks.
    eventually("it has partitions", lambda: victim in cluster.owners().values())
    due_ms = wall_ms() + 4_000
    tasks = submit(cluster, 20, [due_ms + 50 * number for number in range(24)])
    assert cluster.died() == victim
    cluster.up(victim)
    eventually("all have run", lambda: len(cluster.sink.read()) >= began + tasks)
    cluster.check()
    assert len(cluster.sink.read()) == began + tasks


@pytest.mark.nightly
def test_a_delayed_task_that_was_cancelled_can_be_retried(kafka: Kafka, prefix: str, tmp_path: Path) -> None:
    with working(tmp_path, kafka.bootstrap(), nodes=1, prefix=prefix) as cluster:
        ids = []
        api = cluster.api()
        for keys in ((), ("a key",)):
            body = json.dumps({"name": cluster.name()}).encode()
            ids += cluster.client.send("real.once", [body], keys=keys, due_ms=wall_ms() + 3_600_000)
        for task_id in ids:
            cluster.wait_committed()
            api.post(f"/v1/tasks/{id_text(task_id)}/cancel", {})
            api.post(f"/v1/tasks/{id_text(task_id)}/retry", {})
            eventually("it waits again", lambda: api.get("/v1/status")["tasks"]["delayed"] == 2)
        for task_id in ids:
            cluster.cli("task", "reschedule", id_text(task_id), "--delay", "1s")
        eventually("both have run", lambda: cluster.executed() == 2)
        assert cluster.effects_of(ids) == [1, 1]


def handed_on(cluster: KafkaCluster) -> int:
    status = cluster.status()
    return int(status["tasks"]["delayed"] + status["tasks"]["executed"]) if status else 0


@pytest.mark.nightly
def test_what_became_due_without_a_broker_runs_once_when_it_is_back(
    private_kafka: Private, tmp_path: Path
) -> None:
    broker = private_kafka()
    with KafkaCluster(tmp_path, broker.bootstrap()) as cluster:
        cluster.up()
        dues = [wall_ms() + 8_000 + 20 * number for number in range(30)]
        tasks = submit(cluster, 10, dues, others="")
        eventually("all are handed on, or have run", lambda: handed_on(cluster) == tasks)
        broker.kill()
        eventually("all are due", lambda: wall_ms() > dues[-1])
        broker.start()
        eventually("they run", lambda: len(cluster.sink.read()) >= tasks)
        cluster.wait_committed()
        cluster.check()
        assert len(cluster.sink.read()) == tasks
