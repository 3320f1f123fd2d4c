"""Nodes of a cluster on Kafka killed, paused, stopped and started under load; each whole history is judged.

Faults 9 to 11, 14, 18, 20 and 30 of docs/internals/invariants.md, and what was in flight when its partition moved
on.
"""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.local_kafka.broker import Kafka
from oncekeeper.dedup.ids import parse_id
from oncekeeper.node.cluster.spawning import child_environment
from tests.support.real_kafka import PARTITIONS, KafkaCluster, working_on
from tests.support.real_submit import heard_of
from tests.support.searches import first
from tests.support.served_cluster import HANDLERS, Load

STORM_S = 2.0


@pytest.fixture(scope="module")
def cluster(kafka: Kafka, tmp_path_factory: pytest.TempPathFactory) -> Iterator[KafkaCluster]:
    with working_on(kafka, tmp_path_factory.mktemp("nodes")) as running:
        yield running


@pytest.mark.nightly
@pytest.mark.search  # test_kafka_values_faults.py kills all nodes under load, too
def test_all_nodes_killed_at_once_under_load_go_on_where_they_were(cluster: KafkaCluster) -> None:
    with Load(cluster, pause_s=0.2) as load:
        cluster.progress()
        cluster.kill(*cluster.nodes)
        wanted = load.tasks() + 100
        eventually("tasks are submitted while nobody is there", partial(load.reached, wanted))
        cluster.up()
    cluster.judge(load)


@pytest.mark.nightly
def test_a_storm_of_nodes_that_leave_and_join_every_two_seconds_doubles_no_effect(
    cluster: KafkaCluster,
) -> None:
    with Load(cluster, pause_s=0.2) as load:
        for turn, node in enumerate(cluster.nodes):
            if turn % 2:
                cluster.kill(node)
            else:
                assert cluster.stop(node) == {node: 0}
            time.sleep(STORM_S)  # the storm's own pace
            cluster.start(node)
            time.sleep(STORM_S)
        cluster.wait_up()
        cluster.progress()
    cluster.judge(load)


@pytest.mark.nightly
@pytest.mark.parametrize("role", first(1, ["leader", "follower"]))
def test_a_node_paused_beyond_its_lease_and_its_groups_patience_comes_back_and_does_no_harm(
    cluster: KafkaCluster, role: str
) -> None:
    with Load(cluster, pause_s=0.2) as load:
        cluster.progress()
        ids = [cluster.produce(partition, wait="before")[0] for partition in range(PARTITIONS)]
        held = {task_id: cluster.caught(task_id) for task_id in ids}
        leader = cluster.leader()
        paused = leader if role == "leader" else next(node for node in cluster.nodes if node != leader)
        cluster.pause(paused)
        try:
            others = {node for node in cluster.nodes if node != paused}
            eventually(
                "the others have all partitions",
                lambda: others.issuperset(cluster.owners(*others).values() or {None}),
            )
            for task_id in ids:
                cluster.release(task_id)
            cluster.progress()
        finally:
            cluster.signal(paused, signal.SIGCONT)
        cluster.wait_up()
        cluster.progress()
    cluster.judge(load)
    assert cluster.effects_of(ids) == [1] * len(ids), held


@pytest.mark.nightly
def test_submitters_killed_in_the_midst_of_sending_leave_nothing_half_done(
    cluster: KafkaCluster, tmp_path: Path
) -> None:
    pids = []
    flushes = []
    for turn in range(4):
        heard = tmp_path / f"acknowledged-{turn}"
        with heard.open("wb") as out:
            client = subprocess.Popen(
                [sys.executable, "-m", "tests.support.real_submit", str(cluster.cluster.dir), *HANDLERS],
                stdout=out,
                env=child_environment(),
            )
        try:
            eventually("it submits", lambda: heard.read_bytes().count(b"true}") >= 3 + 2 * turn)  # noqa: B023
        finally:
            client.kill()
            client.wait(10)
        pids.append(client.pid)
        for handler, ids, acknowledged in heard_of(heard):
            if acknowledged:
                cluster.acknowledged(ids, handler)
            else:
                flushes.append(set(ids))
    with closing(cluster.open_log()) as log:
        eventually("the leader has finished their writes", lambda: not log._whole._pending.unfinished())
    content = cluster.content()
    assert [ids for ids in flushes if ids & content.keys() and ids - content.keys()] == []
    known = cluster.history.submitted.keys()
    untold = {id: body for id, body in content.items() if id not in known}
    # The log has what was acknowledged, and at most one flush more of each who was killed.
    assert len(untold) <= 20 * len(pids)
    for task_id, body in untold.items():
        assert int(json.loads(body)["name"][1:].partition("-")[0]) in pids
        cluster.history.submit([task_id], "check", acknowledged=False)
    cluster.check()
    print(f"{len(untold)} tasks were stored and not acknowledged")


@pytest.mark.nightly
def test_one_slow_task_does_not_stop_its_partition_and_what_was_settled_above_it_is_passed_on_sight(
    cluster: KafkaCluster,
) -> None:
    cluster.wait_idle()
    slow = cluster.produce(0, wait="before")[0]
    cluster.caught(slow)
    above = [*cluster.produce(0, 300), *cluster.produce(0, 300, handler="drift")]
    eventually("all others took effect", lambda: all(cluster.effects_of(above)))

    def is_settled_but_for_it() -> bool:
        rows = [row for row in cluster.partitions() if row["partition"] == 0 and row["running"] == 1]
        position = cluster.committed()[0]
        return [(row["position"], row["frontier"]) for row in rows] == [(position, position + len(above) + 1)]

    eventually("its partition is settled up to the end, but for it", is_settled_but_for_it)
    before = cluster.asked()
    cluster.kill(*cluster.nodes)
    cluster.up()
    cluster.check()
    assert cluster.effects_of([slow, *above]) == [1] * (len(above) + 1)
    after = cluster.asked()
    again = [task_id for task_id in above if after[task_id] != before[task_id]]
    assert not again, f"{len(again)} that were settled were claimed again after the restart"


@pytest.mark.nightly
def test_what_is_in_flight_when_its_partition_moves_is_waited_for_and_taken_over_if_its_holder_dies(
    cluster: KafkaCluster,
) -> None:
    cluster.wait_idle()
    assert cluster.stop("n3") == {"n3": 0}
    eventually("two nodes share all", lambda: set(cluster.owners().values()) == {"n1", "n2"})
    ids = {partition: cluster.produce(partition, 2, wait="before") for partition in range(PARTITIONS)}
    held = {task_id: cluster.caught(task_id) for some in ids.values() for task_id in some}
    cluster.up("n3")
    eventually("n3 has its share", lambda: "n3" in cluster.owners().values())
    owners = cluster.owners()
    moved = [partition for partition, owner in owners.items() if owner == "n3"]
    # Reading goes on there: nothing is kept waiting by what the former owners hold.
    later = [task_id for partition in moved for task_id in cluster.produce(partition, 50)]
    eventually("later tasks of those partitions", lambda: all(cluster.effects_of(later)))
    for some in ids.values():
        cluster.release(some[0])
    firsts = [some[0] for some in ids.values()]
    eventually("what its holders finished", lambda: cluster.effects_of(firsts) == [1] * PARTITIONS)
    pids = {task_id: pid for name, _, pid in cluster.sink.read() if (task_id := parse_id(name)) in held}
    assert pids == {task_id: held[task_id][0] for task_id in firsts}, (
        "finished by who had them, and nobody else"
    )
    seconds = {partition: some[1] for partition, some in ids.items()}
    holders = {cluster.node_of(held[seconds[partition]][1]) for partition in moved}
    for node in holders:
        cluster.kill(node)
    for task_id in seconds.values():
        cluster.release(task_id)
    cluster.up(*holders)
    cluster.check()
    assert cluster.effects_of(held) == [1] * len(held)
