"""Replaces the WebSockets of remote workers, and those between the nodes' gateways (node/links.py).

As with TCP, packets arrive in order, and wait while their path is cut. A kernel takes packets for a process that is
paused, and answers for one that has ended. The other end learns of a close or an abort only through the path.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any

from oncekeeper.chaos.simulation.machines.loop import Actor, ProcessLoop, Scheduler
from oncekeeper.chaos.simulation.machines.network import Path
from oncekeeper.node.links import LinkBroken

RESEND_S = 0.15
"""How often a kernel tries a path that is cut."""
BEAT_S = 0.5
_END = b""

Serve = Callable[["SimulatedLink"], Coroutine[Any, Any, None]]


class SimulatedLink:
    """One end of a connection. ``path`` leads to the other end."""

    far: SimulatedLink

    def __init__(self, links: Links, loop: ProcessLoop, path: Path) -> None:
        self.loop = loop
        self.path = path
        self.is_open = True
        self.is_silent = False
        """A firewall has forgotten the connection, and drops its packets for ever."""
        self.stalled_until = 0.0
        self._links = links
        self._flying: deque[tuple[float, bytes]] = deque()
        self._arrived: deque[bytes] = deque()
        self._reader: asyncio.Future[None] | None = None
        self._heard_s = links.scheduler.now

    async def send(self, packet: bytes) -> None:
        if not self.is_open:
            raise LinkBroken("the connection has ended")
        self._links.on_packet(self, packet)
        self._put(packet)

    async def receive(self) -> bytes:
        while self.is_open and not self._arrived:
            self._reader = self.loop.create_future()
            await self._reader
        if self.is_open and (packet := self._arrived.popleft()) != _END:
            return packet
        self.end(tells=False)
        raise LinkBroken("the connection has ended")

    async def close(self) -> None:
        self.end()

    def abort(self) -> None:
        """Some of the packets that are on their way may be lost."""
        while self.is_open and self._flying and self._links.scheduler.random.random() < 0.5:
            self._flying.pop()
        self.end()

    def end(self, tells: bool = True) -> None:
        if self.is_open:
            self.is_open = False
            del self._links.open[self.loop][self]
            self._wake_soon()
            if tells:
                self._put(_END)

    def beat(self, idle_s: float) -> None:
        """Ends the connection if the other process has not answered a ping for ``idle_s``."""
        scheduler = self._links.scheduler
        far = self.far
        if far.is_open and far.loop.held_until <= scheduler.now and self._passes() and far._passes():
            self._heard_s = scheduler.now
        elif scheduler.now - self._heard_s > idle_s:
            self.abort()
        elif not far.is_open and not far._flying and self._passes() and far._passes():
            self.end(tells=False)  # the other kernel has answered the ping with a reset
        if self.is_open:
            scheduler.after(BEAT_S, self.loop, self.beat, idle_s)

    def _passes(self) -> bool:
        return not (self.path.cut or self.is_silent or self.stalled_until > self._links.scheduler.now)

    def _put(self, packet: bytes) -> None:
        scheduler = self._links.scheduler
        path = self.path
        due = scheduler.now + path.latency_s + path.jitter_s * scheduler.random.random()
        self._flying.append((due, packet))
        if len(self._flying) == 1:
            scheduler.at(due, self._links.kernel, self._arrive)

    def _arrive(self) -> None:
        scheduler = self._links.scheduler
        flying = self._flying
        far = self.far
        if self.is_silent or not flying:
            return
        if not self._passes():
            scheduler.after(RESEND_S * scheduler.random.random(), self._links.kernel, self._arrive)
            return
        while flying and flying[0][0] <= scheduler.now:
            packet = flying.popleft()[1]
            if far.is_open:
                far._arrived.append(packet)
            elif self.is_open and packet != _END:
                far._put(_END)
        far._wake_soon()
        if flying:
            scheduler.at(flying[0][0], self._links.kernel, self._arrive)

    def _wake_soon(self) -> None:
        if (reader := self._reader) is not None and not reader.done():
            self._reader = None
            reader.set_result(None)


class Links:
    """All connections of a run. ``on_packet`` sees each packet before it is sent."""

    def __init__(self, scheduler: Scheduler, on_packet: Callable[[SimulatedLink, bytes], None]) -> None:
        self.scheduler = scheduler
        self.on_packet = on_packet
        self.kernel = Actor(901)
        self.open: dict[ProcessLoop, dict[SimulatedLink, None]] = {}

    def of(self, loop: ProcessLoop) -> list[SimulatedLink]:
        return list(self.open.get(loop, ()))

    def process_ended(self, loop: ProcessLoop, power: bool) -> None:
        """A machine without power tells nobody."""
        for link in self.of(loop):
            link.end(tells=False) if power else link.abort()

    async def connect(
        self, here: ProcessLoop, there: ProcessLoop, paths: tuple[Path, Path], serve: Serve
    ) -> SimulatedLink:
        """Returns when the other process has accepted the connection, and runs ``serve`` on its end."""
        if there.dead:
            raise LinkBroken(f"{there.name} refuses the connection")
        near = SimulatedLink(self, here, paths[0])
        far = SimulatedLink(self, there, paths[1])
        near.far = far
        far.far = near
        for link in (near, far):
            self.open.setdefault(link.loop, {})[link] = None

        async def accept() -> None:
            try:
                await far.receive()
                await far.send(b"accepted")
            except LinkBroken:
                return
            try:
                await serve(far)
            except Exception as error:  # noqa: BLE001  # the HTTP server would only log it; here it is a finding
                there.call_exception_handler({"exception": error})
            far.abort()

        there.create_task(accept())
        try:
            await near.send(b"upgrade")
            await near.receive()
        except asyncio.CancelledError:
            near.abort()
            raise
        return near
