"""What the end of a lease does to real workers: tasks go on until their deadline, and few processes start anew."""

from __future__ import annotations

import time
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from oncekeeper.chaos.harness.waiting import eventually, eventually_async
from oncekeeper.host.systems import BOOT_CLOCK
from oncekeeper.node.pools import watchdog
from oncekeeper.node.pools.events import WorkerFailed
from oncekeeper.worker.messages import APART, Culprit, Ended
from tests.support.recorder import lines
from tests.support.worker_pool import LEASE_FOR_EVER, Bench, bench, body, is_running


def now_ns() -> int:
    return time.clock_gettime_ns(BOOT_CLOCK)


def workers(it: Bench, kind: str) -> list[int]:
    return [each.pid for each in it.pools.stats().workers if each.kind == kind]


async def test_a_worker_outlives_the_ends_of_leases_until_it_has_got_a_task(tmp_path: Path) -> None:
    async with bench(tmp_path / "work", cpu_workers=0, lease_ns=0) as it:
        (worker,) = workers(it, "io")
        it.pools.set_lease(now_ns() + 1)  # it ends while the node says nothing
        reaper = psutil.Process(worker).parent()
        sleeps = reaper.num_ctx_switches().voluntary  # it sleeps after each look at the lease
        await eventually_async(
            "the reaper has looked", lambda: reaper.num_ctx_switches().voluntary > sleeps + 1
        )
        it.pools.kill_all()

        effects = tmp_path / "effects"
        it.pools.set_lease(LEASE_FOR_EVER)
        number = it.submit("bad.hold_interpreter_long", [body(path=str(effects))])
        await eventually_async("it runs", lambda: lines(effects))
        assert lines(effects) == [str(worker)]
        it.pools.kill_all()
        assert [end.ended for end in await it.ends(number, 1)] == [Ended.CRASHED]
        assert not is_running(worker)
        assert not [event for event in it.events if isinstance(event, WorkerFailed)]


@pytest.mark.nightly  # tests/contract/test_workers_killed.py shows what the end of a lease does
@pytest.mark.parametrize("watchdog_looks", [False, True])
async def test_processes_apart_that_end_with_the_lease_come_back_only_when_needed(tmp_path, watchdog_looks):
    async with bench(tmp_path / "work", cpu_workers=0) as it:
        number = await start_nap(it, tmp_path / "marks", runs_apart=True)
        it.pools.kill_all()
        if watchdog_looks:  # between the kill and the end
            it.pools._supervisor.watchdog._scan_all()
        await it.ends(number, 1)
        assert not workers(it, APART)
        it.pools.set_lease(LEASE_FOR_EVER)
        assert (await it.ends(it.submit("bad.nothing", [b"{}"], runs_apart=True), 1))[0].ended is Ended.DONE


async def start_nap(it, marks, pause_s=600, **fields):
    before = len(lines(marks))
    number = it.submit("bad.nap", [body(path=str(marks), pause_s=pause_s)], **fields)
    await eventually_async("it runs", lambda: len(lines(marks)) > before)
    return number


async def test_a_task_runs_on_for_its_grace_and_a_finished_one_is_no_reason_to_kill_it(tmp_path):
    async with bench(tmp_path / "work", cpu_workers=0) as it:
        assert await it.states("bad.nothing", b"{}") == [Ended.DONE]
        number = await start_nap(it, tmp_path / "marks", 0.5, grace_ms=600_000)
        it.pools.set_lease(now_ns())
        assert (await it.ends(number, 1))[0].ended is Ended.DONE


@pytest.mark.parametrize("first", ["reaper", "node"])
async def test_a_new_lease_does_not_save_a_task_after_its_deadline_and_the_kill_is_no_crash(tmp_path, first):
    async with bench(tmp_path / "work", cpu_workers=0, lease_ns=0) as it:
        (worker,) = workers(it, "io")
        reaper = psutil.Process(worker).parent()
        reaper.suspend()
        it.pools.set_lease(LEASE_FOR_EVER)
        number = await start_nap(it, tmp_path / "marks", grace_ms=100)
        it.pools.set_lease(now_ns() - 100_000_000)
        if first == "reaper":
            reaper.resume()
            eventually("it is killed while the node stands still", lambda: not is_running(worker))
        it.pools.set_lease(LEASE_FOR_EVER)
        await it.ends(number, 1)
        (part,) = it.reports[-1].parts
        assert (part.ended, part.culprit, "grace_ms" in part.error) == (Ended.CRASHED, Culprit.NODE, True)


async def test_the_time_in_which_the_machine_stands_still_is_not_time_to_run(tmp_path, monkeypatch):
    async with bench(tmp_path / "work", cpu_workers=0) as it:
        number = await start_nap(it, tmp_path / "marks", 0.5, ttr_ms=60_000)
        it.pools._supervisor.watchdog.scan_soon()
        monkeypatch.setattr(
            watchdog, "time", SimpleNamespace(clock_gettime_ns=lambda _: now_ns() + 100 * 10**9)
        )
        assert (await it.ends(number, 1))[0].ended is Ended.DONE
        assert not any(slot.ailing for slot in it.pools._supervisor.all)
