"""Real workers store the results of tasks that end together with one write, and each before its task is done.

This file is also their application. Its log is a real one, with faults that files in the test's folder switch on.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Sequence
from contextlib import closing
from functools import cache
from pathlib import Path

import pytest

from oncekeeper import App, Client, ClusterUnreachable, current_task
from oncekeeper.chaos.harness.waiting import eventually_async
from oncekeeper.dedup.ids import Ids
from oncekeeper.log.embedded.log import EmbeddedLog, open_log
from oncekeeper.log.port import TaskResult, TooLarge, Unsent
from oncekeeper.worker.messages import Culprit, Ended
from tests.support.recorder import home, lines, record
from tests.support.worker_pool import bench, body

APP = f"{__name__}:app"
KINDS = ("io", "cpu", "async")
LARGE = -1
BROKEN = -2
RAISES = -3
WAITS = -4
CRASHES = -5

app = App("kept")


def here(name: str) -> Path:
    return home() / name


def act(n: int) -> int:
    if n == RAISES:
        raise ConnectionError
    if n == CRASHES:
        os.kill(os.getpid(), signal.SIGKILL)
    while n == WAITS and not here("go-on").exists():
        time.sleep(0.01)
    record("effects", n)
    return n


async def act_async(n: int) -> int:
    return act(n)


app.task(name="io", keep_result=True)(act)
app.task(name="cpu", kind="cpu", keep_result=True)(act)
app.task(name="async", keep_result=True)(act_async)


@app.task(name="reads")
def read_earlier_results() -> None:
    record("effects", len(current_task().after.results()))


@app.worker_start
def use_a_log_with_faults() -> None:
    keep = EmbeddedLog.keep_results

    def keep_or_fail(log: EmbeddedLog, results: Sequence[TaskResult]) -> None:
        record("tries", len(results))
        values = {int(each.text) for each in results}
        if here("away").exists():
            raise Unsent("the log is away")
        if LARGE in values:
            raise TooLarge("it has too many bytes")
        if BROKEN in values:
            raise ValueError("nobody has expected this")
        if 100 in values and here("kill-before").exists():
            os.kill(os.getpid(), signal.SIGKILL)
        keep(log, results)
        if 100 in values and here("kill-after").exists():
            os.kill(os.getpid(), signal.SIGKILL)

    def with_log(client: Client, work):
        if here("unreachable").exists():
            record("tries", 0)
            raise ClusterUnreachable("no node can read the log")
        return work(opened())

    opened = cache(lambda: open_log(here("log.db")))
    EmbeddedLog.keep_results = keep_or_fail
    Client.__init__ = lambda self: None
    Client.with_log = with_log


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ONCE_TEST_HOME", str(tmp_path))
    open_log(here("log.db"), create=True).close()


def kept() -> dict[object, int]:
    with closing(open_log(here("log.db"))) as log:
        return {each.id: int(each.text) for each in log.kept_results(Ids(((1, 10_000),)))}


def effects() -> list[int]:
    return sorted(map(int, lines("effects")))


def bodies(*numbers: int) -> list[bytes]:
    return [body(n=n) for n in numbers]


@pytest.mark.thinned(3)
@pytest.mark.parametrize("kind", KINDS)
async def test_tasks_share_writes_and_a_result_that_cannot_be_stored_harms_no_other(kind: str) -> None:
    numbers = [*range(1, 301)]
    async with bench(here("work"), app=APP) as it:
        ends = await it.run(f"kept.{kind}", *bodies(*numbers))
        assert [(each.ended, each.results) for each in ends] == [(Ended.DONE, (b"%d" % n,)) for n in numbers]
        assert (kept(), effects()) == ({n: n for n in numbers}, numbers)
        assert len(lines("tries")) < len(numbers)

        ends = await it.run(f"kept.{kind}", *bodies(1, LARGE, 3, BROKEN, 5, RAISES, 7), start=1001)
    done = Ended.DONE
    assert [each.ended for each in ends] == [done, done, done, Ended.CRASHED, done, Ended.RAISED, done]
    assert "the result was dropped for the tasks after it: it has too many bytes" in ends[1].error
    assert "its result could not be stored: ValueError: nobody has expected this" in ends[3].error
    assert {n: value for n, value in kept().items() if n > 1000} == {1001: 1, 1003: 3, 1005: 5, 1007: 7}


@pytest.mark.thinned(3)
@pytest.mark.parametrize("when", ["kill-before", "kill-after"])
@pytest.mark.parametrize("kind", KINDS)
async def test_after_a_kill_at_the_write_only_tasks_with_a_stored_result_are_done(
    kind: str, when: str
) -> None:
    here(when).touch()
    async with bench(here("work"), app=APP) as it:
        ends = await it.run(f"kept.{kind}", *bodies(*range(1, 201)))
    by_end = {how: {n for n, each in enumerate(ends, 1) if each.ended is how} for how in Ended}
    done = by_end[Ended.DONE]
    in_doubt = by_end[Ended.CRASHED]
    assert len(done) + len(in_doubt) + len(by_end[Ended.NOT_STARTED]) == 200
    assert (100 in in_doubt, 100 in kept()) == (True, when == "kill-after")
    assert done <= kept().keys() <= set(effects()) <= done | in_doubt
    assert len(effects()) == len(set(effects()))


@pytest.mark.parametrize("kind", ["io", "cpu", pytest.param("async", marks=pytest.mark.nightly)])
@pytest.mark.nightly
async def test_tasks_wait_for_a_log_that_is_away_beyond_their_time_to_run(kind: str) -> None:
    here("away").touch()
    async with bench(here("work"), app=APP) as it:
        # A CPU worker hands back the tasks behind one that waits, unless that one has taken under a millisecond.
        given = [1] if kind == "cpu" else [1, 2, 3]
        number = it.submit(f"kept.{kind}", bodies(*given), ttr_ms=1000)
        await eventually_async("the worker tries", lambda: lines("tries"))
        over_s = time.time() + 1.5
        await eventually_async(
            "it still tries after the time to run", lambda: here("tries").stat().st_mtime > over_s
        )
        assert it.ended == {}
        here("away").unlink()
        assert [each.ended for each in await it.ends(number, len(given))] == [Ended.DONE] * len(given)
    assert (kept(), effects()) == ({n: n for n in given}, given)


@pytest.mark.nightly
async def test_a_handler_that_asks_for_earlier_results_waits_for_a_log_that_is_away() -> None:
    here("unreachable").touch()
    async with bench(here("work"), app=APP) as it:
        number = it.submit("kept.reads", [body()])
        await eventually_async("it has asked again", lambda: len(lines("tries")) > 1)
        here("unreachable").unlink()
        assert [each.ended for each in await it.ends(number, 1)] == [Ended.DONE]
    assert effects() == [0]


@pytest.mark.parametrize("kind", ["io", "cpu"])
@pytest.mark.nightly
async def test_a_result_does_not_wait_for_a_slow_task_behind_it(kind: str) -> None:
    async with bench(here("work"), app=APP) as it:
        # The first tasks of a process are not quick.
        await it.run(f"kept.{kind}", *bodies(*range(1, 51)), start=101)
        number = it.submit(f"kept.{kind}", bodies(1, 2, WAITS))
        await eventually_async("the first results are stored", lambda: {1, 2} <= kept().keys())
        here("go-on").touch()
        assert [each.ended for each in await it.ends(number, 3)] == [Ended.DONE] * 3
    assert kept()[3] == WAITS


@pytest.mark.nightly
async def test_a_task_that_crashes_a_cpu_worker_is_not_blamed_on_those_whose_results_were_held() -> None:
    """With on_doubt="rerun", the blame uses up a retry. With none left, a task that succeeded would be dead."""
    async with bench(here("work"), app=APP) as it:
        await it.run("kept.cpu", *bodies(*range(1, 51)), start=101)  # as above
        await it.run("kept.cpu", *bodies(1, 2, 3, CRASHES, 5))
    parts = (part for report in it.reports if report.number == it.number for part in report.parts)
    blamed = [part for part in parts if part.ended is Ended.CRASHED and part.culprit is Culprit.ITSELF]
    assert [(part.at, part.count) for part in blamed] == [(3, 1)]
