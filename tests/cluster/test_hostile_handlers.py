"""Handlers that do to their worker whatever Python lets them, each in the midst of innocent tasks.

The innocent ones have on_doubt="hold". They take effect once, and nobody is asked about them. Only what ends the
process itself costs more (chaos/scenarios/handlers.py). docs/reference/workers.md says the same to users.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.dedup.ids import Ids, TaskId
from tests.support.hostile_deeds import ASYNC_DEEDS, DEEDS
from tests.support.places import PLACES
from tests.support.real_cluster import RealCluster

CROWD = 40  # more than there are threads, so that some wait in the worker
HANDLERS = ("threaded", "computed", "awaited")


def is_for_search(test: object, cluster: bool, handler: str = "", deed: str = "") -> bool:
    """On a remote worker, `make nightly` lets one kind of handler do each deed."""
    return deed in DEEDS and handler != HANDLERS[list(DEEDS).index(deed) % len(HANDLERS)]


@pytest.fixture(scope="module", params=PLACES)
def cluster(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[RealCluster]:
    # One node with one I/O worker: all that waits and all that misbehaves shares a process.
    with RealCluster(
        tmp_path_factory.mktemp("hostile"),
        nodes=1,
        app="tests.support.hostile_app:app",
        is_remote=request.param,
    ) as running:
        running.up()
        yield running


def submit(cluster: RealCluster, handler: str, deeds: list[str]) -> Ids:
    return cluster.send(handler, [{"name": cluster.name(), "do": do} for do in deeds])


def ended(cluster: RealCluster, task_id: TaskId) -> str:
    def state() -> str:
        now = cluster.state(task_id)
        return now if now in ("executed", "dead", "suspect") else ""

    return eventually(f"{task_id} has ended", state)


@pytest.mark.parametrize(
    ("handler", "deed"),
    [
        *((handler, deed) for deed in DEEDS for handler in HANDLERS),
        *(("awaited", deed) for deed in ASYNC_DEEDS),
    ],
)
def test_whatever_a_handler_does_its_neighbours_take_effect_once_and_nobody_is_asked(
    cluster: RealCluster, handler: str, deed: str
) -> None:
    waiting = [*submit(cluster, "threaded", ["waits"] * 2), *submit(cluster, "awaited", ["waits"] * 2)]
    workers = {cluster.caught(task_id)[0] for task_id in waiting}
    crowd = list(submit(cluster, handler, [""] * (CROWD // 2) + [deed] + [""] * (CROWD // 2)))
    culprit = crowd.pop(CROWD // 2)
    fails = deed.startswith("raises")
    try:
        # It is told while its neighbours are still in the middle of their runs.
        assert ended(cluster, culprit) == ("dead" if fails else "executed")
    finally:
        for task_id in waiting:
            cluster.release(task_id)
    status = cluster.wait_idle()
    innocent = [*waiting, *crowd]
    assert cluster.effects_of(innocent) == [1] * len(innocent)
    assert cluster.effects_of([culprit]) == [0 if fails else 1]
    assert (status["held"], len(workers)) == (0, 1)


def test_many_coroutines_run_at_once_and_leave_the_threads_to_others(cluster: RealCluster) -> None:
    waiting = submit(cluster, "awaited", ["waits"] * 100)
    for task_id in waiting:
        cluster.caught(task_id)
    (threaded,) = submit(cluster, "threaded", [""])
    assert ended(cluster, threaded) == "executed"
    for task_id in waiting:
        cluster.release(task_id)
    cluster.wait_idle()
    assert cluster.effects_of(waiting) == [1] * 100


@pytest.mark.parametrize("handler", ["hidden_async", "hidden_generator"])
def test_a_handler_whose_body_never_ran_is_a_dead_letter_and_not_executed(
    cluster: RealCluster, handler: str
) -> None:
    (task_id,) = submit(cluster, handler, [""])
    assert ended(cluster, task_id) == "dead"
    story = cluster.cli("task", "show", str(task_id))
    assert "has not run" in story["aside"]["reason"]


def test_the_whole_history_is_right_and_no_worker_was_lost(cluster: RealCluster) -> None:
    cluster.check(troubled=("n1",))  # its log has what the handlers printed
    assert "tasks in doubt" not in cluster.handlers_log()
