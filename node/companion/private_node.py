"""The node of one lease, in a cluster that has nothing but PostgreSQL.

Containers have no links to each other, so a worker cannot get tasks from the nodes of others. Its companion runs a
node that has no application and serves just the lease's queues. The two talk in memory.

As a program, it runs a node without a worker until it reads a byte or the end of its input. A purge needs that.
"""

from __future__ import annotations

import asyncio
import signal
import sys
import tempfile
from dataclasses import replace
from pathlib import Path

import uvloop

from oncekeeper.connection.discovery import find_cluster
from oncekeeper.errors import OncekeeperError
from oncekeeper.node.agent.failed_callbacks import end_at_once
from oncekeeper.node.diskless.admission import admit_application
from oncekeeper.node.diskless.container_runner import ContainerRunner
from oncekeeper.node.diskless.system import ServingNode
from oncekeeper.node.links import Link, LinkBroken
from oncekeeper.node.views.task.served_queues import CELERYS_QUEUE
from oncekeeper.worker.companion_frames import Serve

POLL_S = 0.02


class PrivateNode:
    def __init__(self, url: str, serve: Serve, folder: Path) -> None:
        self._url = url
        self._serve = serve
        self._folder = folder
        self._container: ContainerRunner | None = None
        self._is_stopped = False
        self._refusal: OncekeeperError | None = None
        self._serving: set[asyncio.Task[None]] = set()

    async def run(self) -> None:
        """Raises ConfigError or OncekeeperError."""
        with tempfile.TemporaryDirectory(dir=self._folder, ignore_cleanup_errors=True) as name:
            queues = ",".join((*self._serve.queues, CELERYS_QUEUE))
            container = self._container = ContainerRunner(
                self._url, {"app": "", "queues": queues}, Path(name)
            )
            container.config = replace(container.config, coordinate_only=True)
            if not self._is_stopped and await container.run(self._built):
                raise self._refusal or OncekeeperError("its node has stopped")

    def _built(self) -> None:
        _leave_stopping_to_the_worker()
        node = self._container and self._container.node
        assert node
        node.admit_application = lambda *_: self._admit(node.config.log)

    async def _admit(self, url: str) -> None:
        """The node has no application of its own, so the worker's counts."""
        try:
            await admit_application(url, self._serve.application, self._serve.handlers)
        except OncekeeperError as error:
            self._refusal = error
            raise

    async def connect(self) -> Link:
        """Waits until the node has joined."""
        while not (self._container and (node := self._container.node) and node.session.session):
            if self._is_stopped:
                raise LinkBroken("its node has stopped")
            await asyncio.sleep(POLL_S)
        there = asyncio.Queue[bytes | None]()
        back = asyncio.Queue[bytes | None]()
        serving = node.runners.gateway.serve_worker(_MemoryLink(back, there), frozenset(), lambda: True)
        self._serving.add(task := asyncio.create_task(serving))
        task.add_done_callback(self._serving.discard)
        return _MemoryLink(there, back)

    @property
    def serving(self) -> ServingNode | None:
        """The node, from its start until it is told to stop."""
        node = self._container and self._container.node
        return node if isinstance(node, ServingNode) and not self._is_stopped else None

    async def stop_taking_tasks(self) -> None:
        """Gives the node's partitions to the others. It still settles its tasks, and answers questions."""
        if self._container and (node := self._container.node):
            await node.session.stop_taking_tasks()

    def claimed_by(self, lease: int) -> int:
        """Returns how many open claims the lease has, as far as this node has heard."""
        node = self._container and self._container.node
        return node.ledger.claimed_by(lease) if node else 0

    def stop(self) -> None:
        self._is_stopped = True
        if self._container is not None:
            self._container.stop()


def _leave_stopping_to_the_worker() -> None:
    """A platform may send these signals to all processes. The worker needs its node until its last task has
    ended."""
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(end_at_once)
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, lambda: None)


class _MemoryLink:
    """One end of a Link. None in a queue ends it."""

    def __init__(self, out: asyncio.Queue[bytes | None], incoming: asyncio.Queue[bytes | None]) -> None:
        self._out = out
        self._incoming = incoming

    async def send(self, packet: bytes) -> None:
        self._out.put_nowait(bytes(packet))

    async def receive(self) -> bytes:
        if (packet := await self._incoming.get()) is None:
            self.abort()
            raise LinkBroken("its node has closed the connection")
        return packet

    async def close(self) -> None:
        self.abort()

    def abort(self) -> None:
        self._out.put_nowait(None)
        self._incoming.put_nowait(None)


async def _run_until_input(broker_url: str) -> None:
    node = PrivateNode(find_cluster(broker_url).database, Serve((), ()), Path(tempfile.gettempdir()))
    loop = asyncio.get_running_loop()

    def stop() -> None:
        loop.remove_reader(0)
        node.stop()

    loop.add_reader(0, stop)
    await node.run()


if __name__ == "__main__":
    try:
        uvloop.run(_run_until_input(sys.argv[1]))
    except OncekeeperError as error:
        sys.exit(f"error: {error}")
