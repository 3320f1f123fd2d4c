"""Transports in one process, for tests of the links between them."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from typing import Any

from oncekeeper.chaos.harness.waiting import eventually_async
from oncekeeper.node.cluster.free_ports import free_ports
from oncekeeper.raft.messages import Message
from oncekeeper.raft.transport.transport import LinkTimings, Transport

CLUSTER = "c" * 32
SECRET = b"s" * 32
NEVER_MS = 3_600_000
NO_TIMERS = LinkTimings(
    connect_ms=NEVER_MS, handshake_ms=NEVER_MS, ping_ms=NEVER_MS, idle_ms=3 * NEVER_MS, retry_ms_max=50
)
"""A test sets only the timer that it is about. Any other would close links whenever the process stalls, and would
hide that a bad peer was not refused."""


class Ear:
    """Remembers what a transport tells its owner."""

    def __init__(self) -> None:
        self.heard: list[tuple[str, Message]] = []
        self.events: list[tuple[str, str]] = []
        self.writables = 0

    def link_up(self, peer: str) -> None:
        self.events.append(("up", peer))

    def link_down(self, peer: str) -> None:
        self.events.append(("down", peer))

    def message(self, peer: str, message: Message) -> None:
        self.heard.append((peer, message))

    def writable(self, peer: str) -> None:
        self.writables += 1


def make(name: str, ports: dict[str, int], **changes: Any) -> tuple[Transport, Ear]:
    """``ports``: where each node listens, or a way to it. The later name dials."""
    ear = Ear()
    settings: dict[str, Any] = {
        "node_id": name,
        "cluster_id": CLUSTER,
        "secret": SECRET,
        "listen": ("127.0.0.1", ports[name]),
        "receiver": ear,
        "timings": NO_TIMERS,
    }
    transport = Transport(**(settings | changes))
    transport.follow(
        {
            other: ("127.0.0.1", port) if name > other else None
            for other, port in ports.items()
            if other != name
        }
    )
    return transport, ear


@contextlib.asynccontextmanager
async def running(*transports: Transport) -> AsyncIterator[None]:
    for transport in transports:
        await transport.start()
    try:
        yield
    finally:
        for transport in transports:
            await transport.stop()


@contextlib.asynccontextmanager
async def linked(**changes: Any) -> AsyncIterator[tuple[Transport, Ear, Transport, Ear]]:
    """Two nodes with a link, and what each hears."""
    ports = two()
    one, ear_one = make("n1", ports, **changes)
    other, ear_other = make("n2", ports, **changes)
    async with running(one, other):
        await eventually_async("the link is up", lambda: one.has_room("n2") and other.has_room("n1"))
        yield one, ear_one, other, ear_other


def two() -> dict[str, int]:
    return dict(zip(("n1", "n2"), free_ports(2), strict=True))
