"""What workers find at a node's start, and how long they get at its end."""

from __future__ import annotations

import asyncio

import pytest

from oncekeeper.chaos.harness.waiting import eventually_async
from oncekeeper.node.pools import supervisor
from oncekeeper.node.pools.events import WorkerStartError
from oncekeeper.node.pools.evidence import incarnations, name_incarnation
from oncekeeper.worker.messages import Ended
from tests.support.recorder import lines
from tests.support.worker_pool import bench, body

APP = """
import os, time
from oncekeeper import App

app = App("shop")


@app.task
def release(dies: bool = False) -> int:
    if dies:
        os._exit(1)
    return {release}


@app.task
def nap(path: str, pause_s: float) -> None:
    with open(path, "a") as file:
        print("began", file=file, flush=True)
        time.sleep(pause_s)
        print("ended", file=file)
"""


@pytest.mark.nightly
async def test_starts_that_fail_leave_the_journals_of_only_one_of_them(tmp_path):
    for incarnation in (1, 2, 3, 4):
        with pytest.raises(WorkerStartError):
            async with bench(tmp_path, app="missing:app", incarnation=incarnation):
                pass
        if incarnation == 1:
            name_incarnation(tmp_path, 1, 7)  # as if this incarnation had joined, and may have run tasks
            (tmp_path / "0").mkdir()  # the disk was full before this one had a manifest
    assert incarnations(tmp_path) == {1: {7}, 4: set()}


@pytest.mark.nightly
async def test_a_moved_link_is_followed_when_the_code_is_changed_and_not_when_a_worker_dies(tmp_path):
    for release in (1, 2):
        (tmp_path / str(release)).mkdir()
        (tmp_path / str(release) / "shop.py").write_text(APP.format(release=release))
    (current := tmp_path / "current").symlink_to("1")
    async with bench(tmp_path / "work", app="shop:app", app_dir=current) as it:
        current.unlink()
        current.symlink_to("2")
        await it.run("shop.release", body(dies=True))
        (before,) = await it.run("shop.release", body())
        await it.pools.change("")
        (after,) = await it.run("shop.release", body())
    assert [before.results, after.results] == [(b"1",), (b"2",)]


async def test_a_stop_waits_for_tasks_until_their_ttr_and_not_for_its_whole_time(tmp_path, monkeypatch):
    monkeypatch.setattr(supervisor, "EXIT_S", 0.2)
    (tmp_path / "shop.py").write_text(APP.format(release=1))
    slow = tmp_path / "slow"
    hung = tmp_path / "hung"
    async with bench(tmp_path / "work", app="shop:app", app_dir=tmp_path) as it:
        first = it.submit("shop.nap", [body(path=str(slow), pause_s=1)], ttr_ms=60_000)
        second = it.submit("shop.nap", [body(path=str(hung), pause_s=600)], start=2, ttr_ms=1_500)
        await eventually_async("both run", lambda: lines(slow) and lines(hung))
        await asyncio.wait_for(it.pools.stop(grace_s=3600), 60)
        ends = [*await it.ends(first, 1), *await it.ends(second, 1)]
    assert [part.ended for part in ends] == [Ended.DONE, Ended.TIMED_OUT]
    assert [lines(slow), lines(hung)] == [["began", "ended"], ["began"]]
