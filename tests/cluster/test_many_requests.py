"""Hundreds of requests are in flight through one node while its peers stall: all are answered, all tasks run."""

from __future__ import annotations

import asyncio
import signal
from contextlib import AsyncExitStack
from pathlib import Path

import aiohttp
import pytest

from oncekeeper.dedup.ids import Ids, id_text
from tests.support.real_cluster import RealCluster

REQUESTS = 600
GROUP = 10
STALL_S = 3.0  # longer than a node waits before it asks the ledger again
SETTINGS = {"session_timeout_ms": 6000, "fence_margin_ms": 1500}  # no lease ends because of the stall


# How often a task may run after its cancellation was answered with this HTTP status.
MAY_RUN = {
    200: {0},
    503: {1},  # surely not cancelled: too many other requests waited
    504: {0, 1},  # perhaps cancelled
}


async def cancel_all(cluster: RealCluster, node: str, ids: Ids) -> list[int]:
    """Cancels each task by a request of its own, all at once. Returns the HTTP status of each answer."""
    _, token, tls = cluster.api(node).way
    followers = [name for name in cluster.nodes if name != node]
    address = f"{'https' if tls else 'http'}://{cluster.cluster.peers[node].http}/v1/tasks"
    headers = {"Authorization": f"Bearer {token}"}
    names = [id_text(each) for each in ids]
    async with AsyncExitStack() as stack:

        async def cancel(session: aiohttp.ClientSession, name: str) -> int:
            async with session.post(f"{address}/{name}/cancel", json={}) as answer:
                return answer.status

        async def connect(session: aiohttp.ClientSession) -> None:
            async with session.get(f"{address}/{names[0]}?local=1") as answer:
                await answer.read()

        # Connect first. Otherwise the handshakes take so long that few requests are in flight during the stall.
        # A node closes new connections that waited for 5 s. So they come in groups. And they are kept however long
        # that takes. Otherwise hundreds would be closed, and opened again at once.
        sessions: dict[str, aiohttp.ClientSession] = {}
        for at in range(0, len(names), GROUP):
            connector = aiohttp.TCPConnector(limit=0, ssl=tls or False, keepalive_timeout=None)
            session = await stack.enter_async_context(
                aiohttp.ClientSession(connector=connector, headers=headers)
            )
            await asyncio.gather(*(connect(session) for _ in range(GROUP)))
            sessions.update(dict.fromkeys(names[at : at + GROUP], session))
        for follower in followers:
            cluster.pause(follower)
        asked = asyncio.gather(*(cancel(session, name) for name, session in sessions.items()))
        try:
            await asyncio.sleep(STALL_S)
        finally:
            for follower in followers:
                cluster.signal(follower, signal.SIGCONT)
        return await asked


@pytest.mark.nightly  # each `make test` shows the same in the simulation, with the fault "crowd"
def test_hundreds_of_cancellations_during_a_stall_are_answered_and_all_other_tasks_run(
    tmp_path: Path,
) -> None:
    with RealCluster(tmp_path, settings=SETTINGS) as cluster:
        cluster.up()
        cluster.cli("queue", "pause", "default")
        ids = cluster.submit("once", count=REQUESTS)
        others = cluster.submit("once", count=20)
        statuses = asyncio.run(cancel_all(cluster, cluster.leader(), ids))
        assert MAY_RUN.keys() >= set(statuses)
        cluster.cli("queue", "resume", "default")
        cluster.check()
        assert cluster.effects_of(others) == [1] * 20
        wrong = [
            (status, ran)
            for status, ran in zip(statuses, cluster.effects_of(ids), strict=True)
            if ran not in MAY_RUN[status]
        ]
        assert wrong == []
