"""Messages that cannot be run: each becomes a dead letter that says why, and its partition moves on.

The rows are put into the log's file behind the back of every check that a client makes.
"""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest
from google_crc32c import value as crc32c

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.scenarios.handlers import put_row
from oncekeeper.node.coordinator.dead_letters import id_of_entry
from tests.support.real_cluster import RealCluster

PARTITIONS = 12


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealCluster]:
    with RealCluster(tmp_path_factory.mktemp("poison")) as running:
        running.up()
        yield running


POISON = (
    b"\xff\xfe not json",
    b'{"hello": "world"}',
    b'{"v": 99, "id": "7", "handler": "real.once", "queue": "default", "body": {}}',
    b"",
)


def test_what_cannot_be_decoded_becomes_a_dead_letter_and_its_partition_moves_on(
    cluster: RealCluster,
) -> None:
    bases = [put_row(cluster.client, partition, raw) for partition, raw in enumerate(POISON)]
    after = [cluster.submit("once", count=3) for _ in range(PARTITIONS)]
    cluster.check()
    assert [count for some in after for count in cluster.effects_of(some)] == [1] * 3 * PARTITIONS
    assert dead(cluster) == len(POISON)
    for partition, (base, raw) in enumerate(zip(bases, POISON, strict=True)):
        story = cluster.cli("task", "show", "k" + id_of_entry(partition, base, raw).hex())
        assert (story["state"], story["aside"]["kind"]) == ("dead", "dead")
        assert story["aside"]["reason"]


def dead(cluster: RealCluster) -> int:
    status = cluster.status()
    return int(status["tasks"]["dead"]) if status else 0


@pytest.mark.nightly
@pytest.mark.parametrize("late", [False, True], ids=["back at once", "back late"])
def test_poison_whose_claim_was_lost_with_its_node_becomes_a_dead_letter_too(
    cluster: RealCluster, late: bool
) -> None:
    dead_before = cluster.wait_idle()["tasks"]["dead"]
    cluster.stop("n2")
    cluster.up("n2", crash_at="after_claim")
    for partition in range(PARTITIONS):
        put_row(cluster.client, partition, b"poison")
    assert cluster.died() == "n2"
    # Other nodes remember for some seconds who has which handler, so each test asks for another one.
    ids = cluster.client.send(f"real.unheard_of_{late}", [b"{}"] * 5)
    cluster.acknowledged(ids, "once")
    if late:
        # Once its session has lapsed, the others bury the poison without its testimony. The other tasks wait: n2
        # does not answer, and may be the only node that has their handler.
        eventually("the poison is dead", lambda: dead(cluster) == dead_before + PARTITIONS)
        assert {cluster.state(task_id) for task_id in ids} == {"waiting"}
    cluster.up("n2")
    cluster.check()
    assert dead(cluster) == dead_before + PARTITIONS + 5


def test_a_row_that_was_damaged_on_disk_becomes_dead_letters_for_each_of_its_tasks(
    cluster: RealCluster,
) -> None:
    dead_before = cluster.wait_idle()["tasks"]["dead"]
    message = json.dumps({"handler": "real.once", "body": {"name": "x"}}).encode()
    put_row(cluster.client, 5, message, 3, crc=crc32c(message) ^ 1)
    cluster.check()
    assert dead(cluster) == dead_before + 3


UNFIT = (
    ("real.unheard_of", b'{"name": "x"}', "not registered"),
    ("real.once", b'{"name": 7}', "name"),
    ("real.once", b'{"nam": "x"}', "nam"),
    ("real.once", b"{}", "name"),
    ("real.reckon", b'{"name": "x", "wait": []}', "wait"),
)


def test_what_no_handler_can_take_becomes_a_dead_letter_that_says_why(cluster: RealCluster) -> None:
    ids = [cluster.client.send(handler, [body] * 3) for handler, body, _ in UNFIT]
    for some in ids:
        cluster.acknowledged(some, "once")
    good = cluster.submit("once", count=20)
    cluster.check()
    assert cluster.effects_of(good) == [1] * 20
    for some, (_, _, reason) in zip(ids, UNFIT, strict=True):
        assert cluster.effects_of(some) == [0] * 3
        assert [cluster.state(task_id) for task_id in some] == ["dead"] * 3
        assert reason in cluster.cli("task", "show", str(next(iter(some))))["aside"]["reason"]
