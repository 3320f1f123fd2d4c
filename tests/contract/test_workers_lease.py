"""A busy node that loses its lease again and again must not spend all its time on starting workers."""

from __future__ import annotations

import time
from pathlib import Path

import psutil

from oncekeeper.chaos.harness.waiting import eventually_async
from oncekeeper.dedup.ids import Ids
from oncekeeper.host.systems import BOOT_CLOCK
from oncekeeper.node.pools.events import PoolSettings, WorkerFailed
from oncekeeper.worker.messages import APART, Ended, Mode, Work
from tests.support.worker_pool import APP, LEASE_FOR_EVER, ROOT, Bench, bench, body, is_running, lines


def now_ns() -> int:
    return time.clock_gettime_ns(BOOT_CLOCK)


def workers(it: Bench, kind: str) -> list[int]:
    return [each.pid for each in it.pools.stats().workers if each.kind == kind]


async def test_a_worker_outlives_the_ends_of_leases_until_it_has_got_a_task(tmp_path: Path) -> None:
    it = Bench(tmp_path / "work", PoolSettings(cpu_workers=0), APP, ROOT, 1)
    await it.pools.start()
    try:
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
    finally:
        await it.pools.stop(grace_s=0.0)


async def test_processes_apart_that_end_with_the_lease_come_back_only_when_needed(tmp_path: Path) -> None:
    async with bench(tmp_path / "work", cpu_workers=0) as it:

        async def run_apart() -> Ended:
            it.number += 1
            ids = Ids(((it.number, 1),))
            it.pools.submit(Work(it.number, Mode.RUN, "bad.nothing", ids, 5, 2, 0, (b"{}",), runs_apart=True))
            return (await it.ends(it.number, 1))[0].ended

        assert await run_apart() is Ended.DONE
        (first,) = workers(it, APART)
        it.pools.kill_all()
        await eventually_async("it has ended", lambda: first not in workers(it, APART))
        assert not workers(it, APART)
        it.pools.set_lease(LEASE_FOR_EVER)
        assert await run_apart() is Ended.DONE
