"""Tasks without a time limit, when their worker is replaced, and when they or something else hold it up."""

from __future__ import annotations

import asyncio
import os
import signal
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually_async
from oncekeeper.node.pools import slot
from oncekeeper.node.pools.events import WorkerStarted
from oncekeeper.worker.messages import Ended
from tests.support.recorder import lines, write_module
from tests.support.worker_pool import DEADLINE_S, Bench, bench, body, is_running

APP = """
import asyncio, ctypes, os, time
from pathlib import Path

from oncekeeper import App, InDoubt
from recorder import record, wait_for_file

app = App("t", ttr="none")
KEPT = []


@app.task
def export(name: str) -> None:
    record(name, os.getpid())
    wait_for_file("go")


@app.task
def leak() -> None:
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    KEPT.append(b"x" * ((380 << 20) - pages * os.sysconf("SC_PAGE_SIZE")))


@app.task
def hold_lock() -> None:
    record("held", os.getpid())
    ctypes.PyDLL(None).sleep(3600)


@app.task
async def block_loop() -> None:
    record("held", os.getpid())
    time.sleep(3600)


@app.task
async def leave_a_poller(raises: bool) -> None:
    async def poll() -> None:
        if not raises:
            await asyncio.to_thread(wait_for_file, "go")
        record("held", os.getpid())
        time.sleep(3600)

    KEPT.append(asyncio.create_task(poll()))
    if raises:
        raise InDoubt("no answer")


@app.task
def quick() -> None:
    record("quick", os.getpid())
"""


def started(it: Bench) -> int:
    return sum(isinstance(event, WorkerStarted) for event in it.events)


@pytest.mark.parametrize("why", ["deploy", pytest.param("memory", marks=pytest.mark.nightly)])
async def test_a_worker_that_is_replaced_finishes_its_task_or_is_stopped_by_a_cancel(
    tmp_path: Path, why: str
) -> None:
    async with bench(tmp_path / "work", memory_bytes_max=400 << 20, **write_module(tmp_path, "t", APP)) as it:
        kept = it.submit("t.export", [body(name="kept")], start=1)
        cancelled = it.submit("t.export", [body(name="cancelled")], start=2)
        await eventually_async("both run", lambda: lines(tmp_path / "kept") and lines(tmp_path / "cancelled"))
        if why == "deploy":
            (code := tmp_path / "code").mkdir()
            write_module(code, "t", APP)
            await it.pools.change(str(code))
        else:
            assert await it.states("t.leak", body()) == [Ended.DONE]
        await eventually_async("another worker has started", lambda: started(it) == 2)
        assert await it.states("t.quick", body()) == [Ended.DONE]
        it.pools.stop_task(2)
        assert [end.ended for end in await it.ends(cancelled, 1)] == [Ended.TIMED_OUT]
        assert kept not in it.ended
        (tmp_path / "go").touch()
        assert [end.ended for end in await it.ends(kept, 1)] == [Ended.DONE]
        (pid,) = lines(tmp_path / "kept")
        await eventually_async("the former worker has ended", lambda: not is_running(int(pid)))


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slot, "SILENT_NS", 1_000_000_000)
    monkeypatch.setattr(slot, "MUTE_NS", 2_000_000_000)


@pytest.mark.parametrize(
    ("handler", "how", "remedy"),
    [
        ("t.hold_lock", slot.HOLDS_LOCK, "cancel"),
        pytest.param("t.block_loop", slot.BLOCKS_LOOP, "cancel", marks=pytest.mark.nightly),
        pytest.param("t.hold_lock", slot.HOLDS_LOCK, "kill", marks=pytest.mark.nightly),
    ],
)
async def test_tasks_behind_one_that_holds_up_its_process_are_named_until_a_person_ends_it(
    tmp_path: Path, impatient: None, handler: str, how: str, remedy: str
) -> None:
    async with bench(tmp_path / "work", **write_module(tmp_path, "t", APP)) as it:
        it.submit(handler, [body()], start=7)
        await eventually_async("it holds up its process", lambda: lines(tmp_path / "held"))
        behind = it.submit("t.quick", [body()], start=8)
        await eventually_async("the node has seen it", lambda: it.pools.at_work().frozen)
        (frozen,) = it.pools.at_work().frozen
        assert (frozen.how, frozen.tasks, frozen.suspects) == (how, {7, 8}, ((handler, 7),))
        if remedy == "cancel":
            it.pools.stop_task(7)
        else:
            os.kill(frozen.pid, signal.SIGKILL)
        assert [end.ended for end in await it.ends(behind, 1)] == [Ended.NOT_STARTED]
        assert (it.pools.at_work().frozen, lines(tmp_path / "quick")) == ((), [])


@pytest.mark.nightly
async def test_a_process_that_one_task_holds_up_gets_no_other_task(tmp_path: Path, impatient: None) -> None:
    async with bench(tmp_path / "work", **write_module(tmp_path, "t", APP)) as it:
        it.submit("t.hold_lock", [body()])
        await eventually_async("another worker has started", lambda: started(it) == 2)
        assert await it.states("t.quick", body()) == [Ended.DONE]
        assert it.pools.at_work().frozen == ()


async def test_a_process_that_no_longer_starts_its_tasks_is_replaced(tmp_path: Path, impatient: None) -> None:
    async with bench(tmp_path / "work", **write_module(tmp_path, "t", APP)) as it:
        assert await it.states("t.leave_a_poller", body(raises=False)) == [Ended.DONE]
        (tmp_path / "go").touch()
        await eventually_async("what it has left blocks the event loop", lambda: lines(tmp_path / "held"))
        (end,) = await it.run("t.quick", body(), start=2)
        assert (end.ended, lines(tmp_path / "quick")) == (Ended.NOT_STARTED, [])
        assert slot.STARTS_NOTHING in end.error
        assert (await it.states("t.quick", body()), len(lines(tmp_path / "quick"))) == ([Ended.DONE], 1)


async def test_a_process_that_is_blocked_before_it_reports_a_doubt_is_named(
    tmp_path: Path, impatient: None
) -> None:
    async with bench(tmp_path / "work", **write_module(tmp_path, "t", APP)) as it:
        it.submit("t.leave_a_poller", [body(raises=True)], start=7)
        await eventually_async("the node has seen it", lambda: it.pools.at_work().frozen)
        (frozen,) = it.pools.at_work().frozen
        assert (frozen.how, frozen.tasks) == (slot.STARTS_NOTHING, {7})


async def test_a_process_that_has_never_started_a_task_is_named_until_it_does(
    tmp_path: Path, impatient: None
) -> None:
    async with bench(tmp_path / "work", **write_module(tmp_path, "t", APP)) as it:
        (pid,) = it.pids()
        os.kill(pid, signal.SIGSTOP)
        number = it.submit("t.quick", [body()], start=8)
        await eventually_async("the node has seen it", lambda: it.pools.at_work().frozen)
        (frozen,) = it.pools.at_work().frozen
        assert (frozen.pid, frozen.how, frozen.tasks, frozen.suspects) == (pid, slot.STARTS_NOTHING, {8}, ())
        os.kill(pid, signal.SIGCONT)
        assert [end.ended for end in await it.ends(number, 1)] == [Ended.DONE]
        assert (it.pools.at_work().frozen, lines(tmp_path / "quick")) == ((), [str(pid)])


@pytest.mark.nightly
@pytest.mark.parametrize("how", ["deploy", "stop"])
async def test_a_deploy_or_a_stop_does_not_wait_for_a_process_that_starts_nothing(
    tmp_path: Path, impatient: None, how: str
) -> None:
    async with bench(tmp_path / "work", **write_module(tmp_path, "t", APP)) as it:
        (pid,) = it.pids()
        os.kill(pid, signal.SIGSTOP)
        number = it.submit("t.quick", [body()])
        await eventually_async("the node has seen it", lambda: it.pools.at_work().frozen)
        if how == "deploy":
            (code := tmp_path / "code").mkdir()
            write_module(code, "t", APP)
            await it.pools.change(str(code))
        else:
            await asyncio.wait_for(it.pools.stop(grace_s=3600), DEADLINE_S)
        assert [end.ended for end in await it.ends(number, 1)] == [Ended.NOT_STARTED]
        assert (is_running(pid), lines(tmp_path / "quick")) == (False, [])
