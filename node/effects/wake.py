"""Wakes the nodes of this machine when tasks were appended to the embedded log, so that they need not poll it.

The appending process sends a datagram on loopback (oncekeeper/log/wake.py). If one is forged, the node looks once
for nothing.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable, Collection, Iterable

from oncekeeper.log.wake import PARTITIONS_MAX, send_wake, wake_socket


class WakeListener(asyncio.DatagramProtocol):
    """Calls ``on_wake`` with the partitions that were named, or with None for all.

    It does so at most once in each turn of the event loop: a look costs far more than a datagram, and every
    process of this machine can send datagrams.
    """

    def __init__(self, on_wake: Callable[[frozenset[int] | None], None]) -> None:
        self._on_wake = on_wake
        self._loop = asyncio.get_running_loop()
        self._named: set[int] = set()
        self._all = self._called = False

    def datagram_received(self, data: bytes, addr: object) -> None:
        if not data or len(data) % 2 or len(data) > 2 * PARTITIONS_MAX:
            self._all = True
        else:
            self._named.update(struct.unpack(f"<{len(data) // 2}H", data))
        if not self._called:
            self._called = True
            self._loop.call_soon(self._wake)

    def _wake(self) -> None:
        partitions = None if self._all else frozenset(self._named)
        self._named.clear()
        self._all = self._called = False
        self._on_wake(partitions)


class LoopbackWake:
    """Receives datagrams for this node, and sends them to all nodes of this machine."""

    def __init__(self, port: int, ports: Collection[int]) -> None:
        """``port``: ours. ``ports``: those of all nodes. It is read at each call, so it may change."""
        self._port = port
        self._ports = ports
        self._sender = wake_socket()
        self._transport: asyncio.DatagramTransport | None = None

    async def listen(self, on_wake: Callable[[frozenset[int] | None], None]) -> None:
        """Raises OSError if the port is taken."""
        # Bound here, because uvloop's own error for a taken port has no errno.
        receiver = wake_socket()
        try:
            receiver.bind(("127.0.0.1", self._port))
            self._transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(
                lambda: WakeListener(on_wake), sock=receiver
            )
        except OSError:
            receiver.close()
            raise

    def wake(self, partitions: Iterable[int]) -> None:
        send_wake(self._sender, self._ports, set(partitions))

    def close(self) -> None:
        self._sender.close()
        if self._transport is not None:
            self._transport.close()
