"""Delayed tasks on real nodes: never early, none lost, none twice, whoever dies; and people are told the truth."""

from __future__ import annotations

import time
from collections.abc import Iterator
from datetime import datetime
from typing import Any

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.dedup.ids import TaskId, id_text, parse_id
from oncekeeper.errors import Refused
from oncekeeper.message.times import wall_ms
from oncekeeper.raft.ledger.versions import NEWEST
from tests.support.real_cluster import RealCluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealCluster]:
    with RealCluster(tmp_path_factory.mktemp("delays")) as running:
        running.up()
        yield running


def submit(cluster: RealCluster, count: int, due_ms: int, then: str = "") -> list[TaskId]:
    return list(cluster.submit(count=count, due_ms=due_ms, then=then))


def started_ms(cluster: RealCluster, task_id: TaskId) -> int:
    """When the task first started, by its node's wall clock. A node that loses its lease may add an attempt."""

    def whole_story() -> dict[str, Any] | None:
        story = cluster.api().get(f"/v1/tasks/{id_text(task_id)}")
        return None if story["unreachable"] else story

    starts = [each["started"] for each in eventually("all nodes answer", whole_story)["attempts"]]
    return int(min(map(datetime.fromisoformat, filter(None, starts))).timestamp() * 1000)


def test_no_task_starts_before_its_time_and_idle_waits_for_all(cluster: RealCluster) -> None:
    begin = wall_ms()
    dues = {
        each: begin + 300 + 700 * number
        for number in range(6)
        for each in submit(cluster, 2, begin + 300 + 700 * number)
    }
    dues |= dict.fromkeys(submit(cluster, 3, begin + 2600, "enqueue"), begin + 2600)
    cluster.wait_idle()
    late = {}
    for task_id, due_ms in dues.items():
        start = started_ms(cluster, task_id)
        assert start >= due_ms, f"{task_id} started {due_ms - start} ms early"
        late[task_id] = start - due_ms
    print("late by ms:", sorted(late.values()))


@pytest.mark.parametrize("then", ["", "enqueue"])
def test_one_that_is_due_in_a_moment_is_rescheduled_too(cluster: RealCluster, then: str) -> None:
    """Its delay is so short that it waits in its owner's memory, and not in the store."""
    moved: dict[TaskId, float] = {}
    late: list[str] = []
    for number in range(8):
        (task_id,) = submit(cluster, 1, wall_ms() + 1_800, then)
        try:
            wanted = cluster.client.handle(task_id).reschedule(delay=0.2 if number % 2 else 4.0)
        except Refused as error:
            late.append(str(error))
            continue
        moved[task_id] = wanted.timestamp() * 1000
    assert all("too late" in said for said in late), late  # so busy a machine that it had started
    cluster.wait_idle()
    for task_id, wanted_ms in moved.items():
        start = started_ms(cluster, task_id)
        assert start >= int(wanted_ms), f"{task_id} started {wanted_ms - start} ms early"


def retrying(cluster: RealCluster, again_s: int) -> TaskId:
    handle = cluster.client.submit("real.falters", {"name": cluster.name(), "again_s": again_s})
    cluster.acknowledged([handle.task_id], "falters")
    eventually("it is listed", lambda: handle.id in [row["id"] for row in cluster.client.tasks("retrying")])
    return handle.task_id


@pytest.mark.parametrize("delay_s", [0, 1])
def test_a_retry_is_brought_forward(cluster: RealCluster, delay_s: int) -> None:
    task_id = retrying(cluster, 3600)

    def is_moved() -> bool:
        try:
            return bool(cluster.client.reschedule(task_id, delay=delay_s))
        except Refused as error:
            if "only just failed" not in str(error):
                raise
            return False

    eventually("it is rescheduled", is_moved)
    eventually("it is executed", lambda: cluster.state(task_id) == "executed")
    assert cluster.effects_of([task_id]) == [1]


@pytest.mark.nightly  # its position waits for a minute, and so would the next test
def test_a_retry_that_waits_in_memory_is_refused_with_the_reason(cluster: RealCluster) -> None:
    task_id = retrying(cluster, 59)
    with pytest.raises(Refused, match=r"its retry is due in \d+s, which is too soon to move it"):
        cluster.client.reschedule(task_id, delay=0)
    cluster.client.cancel(task_id)


def test_a_cancel_that_races_with_the_due_time_has_one_winner_and_says_which(cluster: RealCluster) -> None:
    due = wall_ms() + 2_500
    ids = submit(cluster, 40, due)
    cancelled: set[TaskId] = set()
    time.sleep(max(0.0, (due - 400 - wall_ms()) / 1000))
    for task_id in ids:
        try:
            cluster.client.cancel(task_id)
        except Refused:
            continue
        cancelled.add(task_id)
    cluster.wait_idle()
    for task_id, effects in zip(ids, cluster.effects_of(ids), strict=True):
        assert effects == (0 if task_id in cancelled else 1)
    print(f"{len(cancelled)} of {len(ids)} were cancelled in time")


def test_a_task_that_is_due_in_the_past_runs_now_and_the_answer_says_so(cluster: RealCluster) -> None:
    answer = cluster.cli("submit", "real.once", "--body", '{"name":"past"}', "--at", "2020-01-01T00:00:00Z")
    assert answer["past"] == 1
    (task_id,) = map(parse_id, answer["ids"])
    cluster.acknowledged([task_id], "once")
    eventually("it runs", lambda: cluster.state(task_id) == "executed")
    refused = cluster.cli("task", "reschedule", id_text(task_id), "--at", "tomorrow", expect=2)
    assert refused["error"].startswith("at: ")


@pytest.mark.nightly  # tests/contract/test_paused_queues.py shows the same without real nodes
def test_a_paused_queue_holds_no_position_and_gets_its_tasks_back_from_whichever_node_has_them_then(
    cluster: RealCluster,
) -> None:
    api = cluster.api()
    eventually("the ledger is raised", lambda: api.get("/v1/status")["nodes"][0]["ledger_version"] == NEWEST)
    api.post("/v1/queues/shelf/pause", {"by": "ann"})
    before = api.get("/v1/status")["tasks"]["executed"]
    cluster.submit(count=40, queue="shelf")
    submit(cluster, 40, 0)

    def others_have_passed() -> bool:
        status = api.get("/v1/status")
        passed = all(row["committed"] == row["end"] for row in status["partitions"])
        return passed and status["tasks"]["executed"] == before + 40

    eventually("the other queue is done, and all positions are at the end", others_have_passed)
    assert len(api.get("/v1/tasks", state="waiting", queue="shelf", limit=100)["tasks"]) == 40
    cluster.kill("n2")
    cluster.up("n2")
    eventually("all of them wait still", lambda: api.get("/v1/status")["tasks"]["waiting"] == 40)
    api.post("/v1/queues/shelf/resume", {"by": "ann"})
    assert cluster.wait_idle()["tasks"]["executed"] == before + 80


@pytest.mark.nightly
def test_nothing_is_lost_or_runs_twice_when_nodes_die_as_many_tasks_fall_due(cluster: RealCluster) -> None:
    due = wall_ms() + 4_000
    for number in range(20):
        submit(cluster, 100, due + 50 * number, "enqueue" if number % 5 == 4 else "")
    cluster.wait_committed()
    time.sleep(max(0.0, (due - wall_ms()) / 1000))
    cluster.kill("n1")
    cluster.start("n1")
    eventually("n1 is up", cluster.all_take_work)
    cluster.kill(*cluster.nodes)
    cluster.up()
    cluster.wait_idle()
    cluster.check()


def test_the_whole_history_of_all_of_this_is_right(cluster: RealCluster) -> None:
    cluster.check()
