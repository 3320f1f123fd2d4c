"""Worker pools under test, with every position's end collected."""

from __future__ import annotations

import json
import os
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from oncekeeper.chaos.harness.waiting import eventually_async
from oncekeeper.dedup.ids import Ids
from oncekeeper.node.pools.events import PoolEvent, PoolSettings, WorkerEnded, WorkerStarted
from oncekeeper.node.pools.pools import WorkerPools
from oncekeeper.worker.messages import Ended, Mode, Part, Report, Work
from tests.support.programs import ROOT

APP = "tests.support.worker_app:app"
LEASE_FOR_EVER = 2**62
DEADLINE_S = 60


def body(**arguments: object) -> bytes:
    return json.dumps(arguments).encode()


def is_running(pid: int) -> bool:
    """Whether a process is there and not a zombie."""
    try:
        with open(f"/proc/{pid}/stat") as file:
            return file.read().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False


class Bench:
    """Pools, and what came of each Work: one single-position Part for each position, in their order."""

    def __init__(
        self, directory: Path, settings: PoolSettings, app: str, app_dir: Path, incarnation: int
    ) -> None:
        self.ended: dict[int, dict[int, Part]] = {}
        self.reports: list[Report] = []
        self.events: list[PoolEvent] = []
        self.number = 0
        self.directory = directory
        self.pools = WorkerPools(
            app, str(app_dir), settings, directory, incarnation, self._take, self.events.append
        )

    def _take(self, reports: list[Report]) -> None:
        self.reports += reports
        for report in reports:
            ends = self.ended.setdefault(report.number, {})
            for part in report.parts:
                for n in range(part.count):
                    assert part.at + n not in ends, f"position {part.at + n} was reported twice"
                    result = None if part.results is None else (part.results[n],)
                    ends[part.at + n] = Part(
                        part.at + n, 1, part.ended, result, part.error, part.trace, part.cause
                    )

    def submit(
        self,
        handler: str,
        bodies: Sequence[bytes],
        *,
        mode: Mode = Mode.RUN,
        start: int = 1,
        fence: int = 5,
        ttr_ms: int = 0,
        **fields: object,
    ) -> int:
        self.number += 1
        ids = Ids(((start, len(bodies)),))
        work = Work(self.number, mode, handler, ids, fence, 1, ttr_ms, tuple(bodies), **fields)
        self.pools.submit(work)
        return self.number

    async def ends(self, number: int, count: int) -> list[Part]:
        await eventually_async(
            f"all {count} of work {number}: {self.ended.get(number)}, {self.events[-5:]}",
            lambda: len(self.ended.get(number, {})) == count,
        )
        return [part for _, part in sorted(self.ended[number].items())]

    async def run(self, handler: str, *bodies: bytes, mode: Mode = Mode.RUN, start: int = 1) -> list[Part]:
        number = self.submit(handler, bodies, mode=mode, start=start)
        return await self.ends(number, len(bodies))

    async def states(self, handler: str, *bodies: bytes, mode: Mode = Mode.RUN) -> list[Ended]:
        return [part.ended for part in await self.run(handler, *bodies, mode=mode)]

    def pids(self) -> list[int]:
        return [worker.pid for worker in self.pools.stats().workers]


@asynccontextmanager
async def bench(
    directory: Path,
    *,
    app: str = APP,
    app_dir: Path = ROOT,
    incarnation: int = 1,
    lease_ns: int = LEASE_FOR_EVER,
    **settings: float,
) -> AsyncIterator[Bench]:
    chosen = PoolSettings(**{"cpu_workers": 1, **settings})  # type: ignore[arg-type]
    found = Bench(directory, chosen, app, app_dir, incarnation)
    await found.pools.start()
    found.pools.set_lease(lease_ns)
    try:
        yield found
    finally:
        await found.pools.stop(grace_s=0.0)
        started = [event.pid for event in found.events if isinstance(event, WorkerStarted)]
        left = [pid for pid in started if is_running(pid)]
        assert not left, f"workers outlived their pools: {left}"


def environment(**extra: str) -> dict[str, str]:
    return {**os.environ, "PYTHONPATH": str(ROOT), **extra}


async def ended_workers(it: Bench) -> list[WorkerEnded]:
    """Waits for the first one, because a worker's end is told after the ends of its tasks."""

    def found() -> list[WorkerEnded]:
        return [event for event in it.events if isinstance(event, WorkerEnded)]

    await eventually_async("a worker's end is told", found)
    return found()
