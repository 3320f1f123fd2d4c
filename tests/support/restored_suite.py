"""Nodes and task log that are put back to different moments, on any log that is not in the nodes' directory.

Use clusters of one node. On a busy machine, several nodes lose their sessions now and then, and then more tasks
wait for a person than these tests expect."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.message.times import wall_ms
from oncekeeper.node.cluster.supervisor import EXIT_BAD_CONFIG
from tests.support.real_cluster import RealCluster
from tests.support.served_cluster import ServedCluster


def ends(cluster: ServedCluster) -> dict[int, int]:
    with closing(cluster.open_log()) as log:
        return log.ends()


def nodes_go_back_and_the_log_does_not(cluster: ServedCluster, folder: Path) -> None:
    """All nodes are lost, and put back from a backup. All tasks are "hold", so nothing but evidence frees them."""
    data = cluster.cluster.dir
    before = cluster.submit("careful", count=50)
    cluster.wait_idle()
    (runs,) = cluster.submit("careful", wait="after")
    cluster.caught(runs)
    cluster.cli("backup", "create", str(folder / "backup"))
    cluster.release(runs)
    lost = cluster.submit("careful", count=50)
    (keyed,) = cluster.submit("careful", key="order-7")
    cluster.wait_idle()
    eventually("all positions are committed", lambda: cluster.committed() == ends(cluster))
    (unsettled,) = cluster.submit("careful", wait="after")
    cluster.caught(unsettled)
    cluster.kill(*cluster.nodes)
    died = f"{datetime.now(UTC):%Y-%m-%d %H:%M:%S.%f} UTC"
    later = cluster.submit("careful", count=5)  # programs go on, because the log is there

    shutil.rmtree(data)
    told = cluster.cli("backup", "restore", str(folder / "backup"), "--ran-until", died)
    assert told["log"]
    cluster.up()
    cluster.forget_client()
    again = cluster.submit("careful", key="order-7")
    new = cluster.submit("careful", count=50)
    cluster.release(unsettled)
    assert cluster.wait_idle()["held"] == 1, "nobody knows what became of the last task"
    assert cluster.state(unsettled) == "suspect"
    assert list(again) == [keyed]
    ids = [*before, runs, *lost, keyed, unsettled, *later, *new]
    assert cluster.effects_of(ids) == [1] * len(ids)
    assert len(set(ids)) == len(ids)


def the_log_goes_back_and_the_nodes_do_not(
    cluster: ServedCluster, copy: Callable[[], None], put_back: Callable[[], None]
) -> None:
    """The log is put back from a copy while the nodes are down."""
    waiting = cluster.submit("careful", wait="before")
    cluster.caught(*waiting)
    copy()
    cluster.forget_client()
    cluster.release(*waiting)
    lost = cluster.submit("careful", count=50)
    cluster.wait_idle()
    cluster.stop()
    put_back()
    cluster.up()
    cluster.forget_client()
    new = cluster.submit("careful", count=50)
    cluster.wait_idle()
    ids = [*waiting, *lost, *new]
    assert cluster.effects_of(ids) == [1] * len(ids)


def a_task_in_doubt_that_the_log_has_lost_is_shown(
    cluster: ServedCluster, copy: Callable[[], None], put_back: Callable[[], None]
) -> None:
    """The node dies while the task runs, and the log is put back to a time before its submit."""
    copy()
    cluster.forget_client()
    (lost,) = cluster.submit("once", key="order-7", wait="after")
    cluster.caught(lost)
    cluster.kill("n1")
    put_back()
    cluster.start_node("n1", {"stall_ms": 1_000})
    cluster.wait_up()
    cluster.forget_client()

    def stuck() -> list[str]:
        return [each["cause"] for each in cluster.api().get("/v1/status")["stuck"]]

    eventually("the task is shown", lambda: stuck() == ["missing"])
    assert "The task log has lost" in cluster.api().get(f"/v1/tasks/{id_text(lost)}/why")["summary"][-1]
    cluster.send("once", [{"name": "order-7", "wait": "after"}], keys=["order-7"])
    eventually("its check has decided", lambda: cluster.state(lost) == "executed" and not stuck())
    assert cluster.effects_of([lost]) == [1]


def a_lost_log_stops_the_node_until_a_person_accepts_that(
    cluster: RealCluster, lose: Callable[[], None]
) -> None:
    """``lose`` deletes the whole log. The ledger knows no task, because the only one is not due."""
    cluster.client.submit("real.once", {"name": "lost"}, key="lost", delay="1h")
    cluster.stop()
    cluster.forget_client()
    lose()
    cluster.start()
    assert cluster.ended() == {"n1": EXIT_BAD_CONFIG}
    assert "its task log is missing or new" in cluster.log_text("n1")
    cluster.cli("cluster", "restored", "--dir", str(cluster.cluster.dir))
    cluster.up()
    new = cluster.submit("careful")
    cluster.wait_idle()
    assert cluster.effects_of(new) == [1]


def the_nodes_go_back_and_the_log_knows_of_later_reschedules(cluster: ServedCluster, folder: Path) -> None:
    """The backup has all tasks as due in five hours. Afterwards one runs at once, and two get other times."""
    ids = list(cluster.submit("careful", count=4, due_ms=wall_ms() + 3_600_000))
    ran, sooner, later, unchanged = ids

    def move(task: TaskId, delay: str) -> None:
        cluster.cli("task", "reschedule", id_text(task), "--delay", delay)

    def hours_left(task: TaskId) -> int:
        return round(cluster.api().get(f"/v1/tasks/{id_text(task)}")["due_in_ms"] / 3_600_000)

    for task in ids:
        move(task, "5h")
    cluster.cli("backup", "create", str(folder / "backup"))
    for task, delay in (ran, "0s"), (sooner, "3h"), (later, "7h"):
        move(task, delay)
    eventually("the task has run", lambda: cluster.state(ran) == "executed")
    # While its row exists, a recovery must put it in doubt. No count shows the row's deletion. But a node deletes
    # the rows of ended tasks before it commits a later position.
    cluster.submit("careful")
    eventually("all positions are committed", lambda: cluster.committed() == ends(cluster))
    cluster.kill(*cluster.nodes)

    shutil.rmtree(cluster.cluster.dir)
    cluster.cli("backup", "restore", str(folder / "backup"))
    cluster.up()
    cluster.forget_client()
    assert [cluster.state(task) for task in ids] == ["executed", "delayed", "delayed", "delayed"]
    assert [hours_left(task) for task in (sooner, later, unchanged)] == [3, 7, 5]
    assert cluster.effects_of(ids) == [1, 0, 0, 0]
    for task in sooner, later, unchanged:
        move(task, "0s")
    eventually("each task has run once", lambda: cluster.effects_of(ids) == [1] * 4)
    cluster.wait_idle()
