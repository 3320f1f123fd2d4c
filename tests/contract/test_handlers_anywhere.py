"""What a handler can see and do is the same in a node's worker processes, on a remote worker, and in memory."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.testing import InMemoryCluster
from oncekeeper.dedup.ids import Ids
from oncekeeper.worker.messages import Ended, Mode, Work
from tests.support import seeing_app
from tests.support.real_cluster import RealCluster
from tests.support.worker_pool import bench, body

Run = Callable[[str, str], tuple[str, object]]
"""Runs a deed in the handler with this name. Returns the outcome of its first attempt, and its result."""

OUTCOMES = {Ended.DONE: "done", Ended.RAISED: "failed", Ended.INVALID: "given up", Ended.CRASHED: "in doubt"}
ENDS = {("executed", 1): "done", ("dead", 2): "failed", ("dead", 1): "given up", ("suspect", 1): "in doubt"}
"""The same outcomes, by a task's last state and the number of its attempts."""
KINDS = ("threads", "async", "cpu")


@contextmanager
def real_workers(directory: Path, app: str) -> Iterator[Run]:
    loop = asyncio.new_event_loop()
    pools = bench(directory, app=f"{seeing_app.__name__}:{app}")
    it = loop.run_until_complete(pools.__aenter__())

    async def run(handler: str, deed: str) -> tuple[str, object]:
        it.number += 1
        restarts = it.pools.stats().restarts
        it.pools.submit(
            Work(it.number, Mode.RUN, handler, Ids(((1, 1),)), 5, 1, 0, (body(deed=deed),), queue="other")
        )
        (end,) = await it.ends(it.number, 1)
        assert it.pools.stats().restarts == restarts, f"the worker died: {end.error}"
        return OUTCOMES[end.ended], end.results and json.loads(end.results[0])

    try:
        yield lambda handler, deed: loop.run_until_complete(run(handler, deed))
    finally:
        loop.run_until_complete(pools.__aexit__(None, None, None))
        loop.close()


@contextmanager
def remote_worker(directory: Path, app: str) -> Iterator[Run]:
    with RealCluster(directory, nodes=1, app=f"{seeing_app.__name__}:{app}", is_remote=True) as cluster:
        cluster.up()

        def run(handler: str, deed: str) -> tuple[str, object]:
            handle = cluster.client.submit(handler, {"deed": deed}, queue="other")

            def outcome() -> str | None:
                # The history gets the last attempt a moment after the ledger has the task's state.
                info = handle.info()
                endings = [each.ending for each in info.attempts if each.ending != "released"]
                is_whole = bool(endings) and endings[-1] != "retry"
                return ENDS.get((info.state, len(endings))) if is_whole else None

            found = eventually(f"{deed} has ended", outcome)
            assert "tasks in doubt" not in cluster.handlers_log(), "the worker died"
            return found, handle.result() if found == "done" else None

        yield run


def of_both_apps(
    place: Callable[[Path, str], AbstractContextManager[Run]], tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Run]:
    with ExitStack() as stack:
        runs = {
            name: stack.enter_context(place(tmp_path_factory.mktemp(name), app))
            for name, app in (("seeing", "app"), ("wrapped", "wrapped"))
        }
        yield lambda handler, deed: runs[handler.partition(".")[0]](handler, deed)


@pytest.fixture(scope="module")
def real(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Run]:
    yield from of_both_apps(real_workers, tmp_path_factory)


@pytest.fixture(scope="module")
def remote(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Run]:
    yield from of_both_apps(remote_worker, tmp_path_factory)


# A remote worker runs the same worker processes; tests/cluster/test_remote_workers.py gives them tasks.
@pytest.fixture(params=["real", pytest.param("remote", marks=pytest.mark.nightly), "memory"])
def run(request: pytest.FixtureRequest) -> Iterator[Run]:
    if request.param != "memory":
        yield request.getfixturevalue(request.param)
        return
    with InMemoryCluster(nodes=1, partitions=1, hooks=True) as cluster:
        cluster.use(seeing_app.app)
        cluster.use(seeing_app.wrapped)

        def in_memory(handler: str, deed: str) -> tuple[str, object]:
            handle = cluster.submit(seeing_app.TASKS[handler].options(queue="other"), deed)
            cluster.run_until_idle()
            outcome = ENDS[handle.status(), cluster.runs(handle)]
            return outcome, handle.result() if outcome == "done" else None

        yield in_memory


@pytest.mark.parametrize("kind", KINDS)
def test_a_handler_knows_its_task(run: Run, kind: str) -> None:
    assert run(f"seeing.{kind}", "sees_its_task") == ("done", ["other", 1, 30_000])


@pytest.mark.parametrize("kind", KINDS)
def test_the_threads_of_a_handler_know_its_task(run: Run, kind: str) -> None:
    assert run(f"seeing.{kind}", "sees_its_task_in_threads") == ("done", [True] * 3)


@pytest.mark.parametrize("kind", KINDS)
def test_no_task_sees_what_another_has_set_in_its_context(run: Run, kind: str) -> None:
    assert [run(f"seeing.{kind}", "changes_its_context") for _ in range(2)] == [("done", ["none", 28])] * 2


@pytest.mark.parametrize("kind", KINDS)
def test_a_function_for_the_start_has_run_whatever_it_returned(run: Run, kind: str) -> None:
    assert run(f"seeing.{kind}", "sees_the_start") == ("done", True)


@pytest.mark.parametrize("kind", ["threads", "cpu"])
def test_a_synchronous_handler_can_run_event_loops(run: Run, kind: str) -> None:
    assert [run(f"seeing.{kind}", "runs_event_loops") for _ in range(2)] == [("done", [1, 1])] * 2


def test_async_handlers_share_the_event_loop_of_the_start(run: Run) -> None:
    assert [run("seeing.async", "sees_the_loop_of_the_start") for _ in range(2)] == [("done", True)] * 2


def test_a_subtask_that_exits_ends_nothing_else(run: Run) -> None:
    assert run("seeing.async", "awaits_a_subtask_that_exits") == ("done", 3)


@pytest.mark.thinned(3)
@pytest.mark.parametrize("app", ["seeing", "wrapped"])
@pytest.mark.parametrize("kind", KINDS)
def test_an_exception_ends_its_task_alone_and_a_lack_of_memory_is_not_believed(
    run: Run, kind: str, app: str
) -> None:
    doubts = (
        "a frozen InDoubt",
        "MemoryError",
        "a wrapped MemoryError",
        "a MemoryError in a group",
        "ENOMEM",
        "no thread",
    )
    expected = dict.fromkeys(seeing_app.ERRORS, "failed") | dict.fromkeys(doubts, "in doubt")
    expected |= {"AlreadyExecuted": "done", "GiveUp": "given up"}
    assert {name: run(f"{app}.{kind}", name)[0] for name in seeing_app.ERRORS} == expected
