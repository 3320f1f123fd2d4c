"""Many workers in one process, because one machine has no room for thousands of real ones:
``python -m oncekeeper.chaos.bench.workers.stand_ins COUNT THREADS PARENT``.

Each is a real Agent with its own connection and lease, so the nodes cannot tell it from a real worker. Only its
pools are replaced: a timer stands for the task ``remote_wait``. It prints READY when all have a lease.
"""

from __future__ import annotations

import asyncio
import secrets
import signal
import sys
import time
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from pathlib import Path

import msgspec
import uvloop

from oncekeeper.chaos.bench.workers.app import WAIT_S, app, note_wait
from oncekeeper.chaos.harness.waiting import eventually_async
from oncekeeper.connection.discovery import find_cluster, tls_context
from oncekeeper.message.times import wall_ms
from oncekeeper.node.agent.agent import Agent, AgentSettings
from oncekeeper.node.agent.dialer import Dialer
from oncekeeper.node.cluster.spawning import die_with
from oncekeeper.node.pools.events import PoolEvent, PoolSettings
from oncekeeper.node.pools.pools import WorkerPools
from oncekeeper.node.system import raise_descriptor_limit
from oncekeeper.worker.handlers import calls_of_app
from oncekeeper.worker.messages import Ended, HandlerInfo, Part, Report, Work
from oncekeeper.worker.remote_messages import SECRET_BYTES

READY = "all stand-ins have a lease"

# So many start together. During the TLS handshakes of a large group, this one process would miss the deadlines of
# those that are connected.
AT_ONCE = 100
LATER_AT_ONCE = 20


class StandInPools(WorkerPools):
    """Pools without processes and journals."""

    def __init__(
        self,
        handlers: dict[str, HandlerInfo],
        threads: int,
        on_reports: Callable[[list[Report]], None],
        on_event: Callable[[PoolEvent], None],
    ) -> None:
        super().__init__("", "", PoolSettings(cpu_workers=0), Path(), 1, on_reports, on_event)
        self.handlers = handlers
        self._threads = threads

    async def start(self) -> None:
        pass

    def rooms(self) -> dict[str, int]:
        return {"io": self._threads}

    def submit(self, work: Work) -> None:
        asyncio.get_running_loop().call_later(WAIT_S, self._end, work, time.monotonic_ns(), wall_ms())

    def _end(self, work: Work, began_ns: int, began_ms: int) -> None:
        for body in work.bodies:
            note_wait(msgspec.json.decode(body)["number"], began_ns)
        count = len(work.bodies)
        busy_us = count * (time.monotonic_ns() - began_ns) // 1000
        self._on_reports(
            [Report(work.number, (Part(0, count, Ended.DONE),), began_ms, wall_ms(), busy_us, 0)]
        )

    def kill_all(self, why: str = "", spares_ended: bool = False) -> None:
        sys.exit("a stand-in has lost its lease")


async def run(count: int, threads: int) -> None:
    cluster = find_cluster()
    dialer = Dialer(cluster.token, tls_context(cluster.ca))
    handlers = {name: calls.info for name, calls in calls_of_app(app).items()}
    agents = [
        Agent(
            AgentSettings(host="stand-in", release="stand-in", secret=secrets.token_bytes(SECRET_BYTES)),
            [partial(dialer.connect, url) for url in cluster.urls],
            partial(StandInPools, handlers, threads),
            lambda: time.monotonic_ns() // 1_000_000,
        )
        for _ in range(count)
    ]
    async with asyncio.TaskGroup() as group:
        for at, end in pairwise([0, *range(AT_ONCE, count, LATER_AT_ONCE), count]):
            for agent in agents[at:end]:
                group.create_task(agent.run())
            await eventually_async(READY, partial(_have_leases, agents[at:end]))
        print(READY, flush=True)


def _have_leases(agents: list[Agent[StandInPools]]) -> bool:
    return all(agent.lease for agent in agents)


if __name__ == "__main__":
    count, threads, parent = map(int, sys.argv[1:])
    die_with(parent, signal.SIGKILL)
    raise_descriptor_limit()
    uvloop.run(run(count, threads))
