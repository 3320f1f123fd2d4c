"""How many processes run isolated tasks, and what a worker knows of itself."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from oncekeeper import App, InvalidHandler, current_worker
from oncekeeper.chaos.harness.waiting import eventually_async
from oncekeeper.worker.messages import Ended
from tests.support.recorder import lines, write_module
from tests.support.worker_pool import LEASE_FOR_EVER, bench, body

APP = """
import os, time
from oncekeeper import App, current_worker
from recorder import lines, record, wait_for_file

app = App("t", processes=2)
record("started", current_worker().node, current_worker().kind, current_worker().is_first)


@app.task(isolate=True, ttr="none")
def meet() -> None:
    record("arrived", os.getpid())
    while len(set(lines("arrived"))) < 2:
        time.sleep(0.01)


@app.task(isolate=True, ttr="none")
def step(name: str) -> str:
    record("arrived", name, os.getpid())
    if name == "crash":
        os._exit(3)
    if name == "slow":
        wait_for_file("go")
    return name
"""


@pytest.mark.parametrize("isolated_workers", [1, pytest.param(8, marks=pytest.mark.nightly)])
async def test_the_application_decides_how_many_processes_there_are(
    tmp_path: Path, isolated_workers: int
) -> None:
    write_module(tmp_path, "t", APP)
    settings = {"isolated_workers": isolated_workers, "node": "n7", "io_workers": 2}
    async with bench(tmp_path / "work", app="t:app", app_dir=tmp_path, **settings) as it:
        for number in [it.submit("t.meet", [body()], start=start) for start in range(1, 6)]:
            assert [end.ended for end in await it.ends(number, 1)] == [Ended.DONE]
        assert len(it.pids()) == 4
    started = lines(tmp_path / "started")
    assert (started.count("n7 io True"), started.count("n7 isolated False")) == (1, 2)


async def test_tasks_behind_a_slow_one_are_recalled_and_its_process_goes_on(tmp_path: Path) -> None:
    write_module(tmp_path, "t", APP.replace("processes=2", "processes=1"))
    async with bench(tmp_path / "work", app="t:app", app_dir=tmp_path) as it:
        number = it.submit("t.step", [body(name=name) for name in ("first", "slow", "third", "fourth")])
        first, *behind = await it.ends(number, 3)
        assert first.results == (b'"first"',)
        assert [part.ended for part in behind] == [Ended.NOT_STARTED] * 2
        it.pools.set_lease(LEASE_FOR_EVER)  # a renewal must not let them start
        later = it.submit("t.step", [body(name="later")], start=10)
        (tmp_path / "go").touch()
        assert (await it.ends(number, 4))[1].results == (b'"slow"',)
        assert [part.ended for part in await it.ends(later, 1)] == [Ended.DONE]
    names, pids = zip(*map(str.split, lines(tmp_path / "arrived")), strict=True)
    assert names == ("first", "slow", "later")
    assert len(set(pids)) == 1


@pytest.mark.nightly
async def test_a_crash_costs_the_other_isolated_tasks_of_a_work_nothing(tmp_path: Path) -> None:
    write_module(tmp_path, "t", APP)
    async with bench(tmp_path / "work", app="t:app", app_dir=tmp_path) as it:
        parts = await it.run("t.step", *(body(name=name) for name in ("first", "crash", "third")))
    assert [part.ended for part in parts] == [Ended.DONE, Ended.CRASHED, Ended.NOT_STARTED]
    assert (parts[0].results, parts[0].error) == ((b'"first"',), "")
    assert [line.split()[0] for line in lines(tmp_path / "arrived")] == ["first", "crash"]


def test_outside_of_a_worker_there_is_none_and_a_wrong_number_is_refused() -> None:
    assert current_worker() is None
    with pytest.raises(InvalidHandler, match="processes=0 must be a whole number from 1 to 512"):
        App("t", processes=0)


ONE_START_FAILS = """
app._process_rules = {"start_together": True}
if current_worker().kind == "isolated":
    record("isolated", os.getpid())
    if lines("isolated")[0] == str(os.getpid()):
        wait_for_file("fail")
        raise ImportError("a file is missing")
"""


@pytest.mark.nightly
async def test_processes_that_start_together_get_their_tasks_when_the_last_one_fails(tmp_path: Path) -> None:
    module = write_module(tmp_path, "t", APP + ONE_START_FAILS)
    async with bench(tmp_path / "work", restart_delay_s=600, restart_delay_s_max=600, **module) as it:
        await eventually_async(
            "the other one is ready",
            lambda: any(each.kind == "isolated" and each.ready for each in it.pools.stats().workers),
        )
        number = it.submit("t.step", [body(name="quick")])
        await asyncio.sleep(0)  # the dispatch finds that a process is still starting
        (tmp_path / "fail").touch()
        assert [end.ended for end in await it.ends(number, 1)] == [Ended.DONE]
