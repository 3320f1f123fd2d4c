"""Wakes a node when tasks were appended to its log, so that it need not poll.

With the embedded log, the appending process sends a datagram on loopback (oncekeeper/log/wake.py). If one is
forged, the node looks once for nothing. A flood of them costs little, because a busy node stops reading the socket
for a while (wake_pacer.py).
"""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress

from oncekeeper.host.systems import IS_LINUX
from oncekeeper.log.wake import PARTITIONS_MAX, WakeSender, owner_sign, wake_socket
from oncekeeper.node.ports import GroupPart, LogNews

GATHERED_MAX = 128
"""After so many datagrams in one pause, the socket's buffer may have been full, and have dropped others."""


class NobodyWakes:
    """WakePart (node/ports.py) that does nothing. The other kinds override what they can do."""

    fetches_tasks = False

    async def listen(self, on_wake: Callable[[frozenset[int] | None], None]) -> None:
        pass

    def wake(self, partitions: Iterable[int]) -> None:
        pass

    def own(self, partitions: Collection[int]) -> None:
        pass

    def pause(self) -> None:
        pass

    def resume(self) -> None:
        pass

    def close(self) -> None:
        pass


class GroupWake(NobodyWakes):
    """For a log whose group fetches the tasks. The group itself tells of them, once the node has joined it."""

    fetches_tasks = True

    def __init__(self, group: GroupPart) -> None:
        self._group = group

    def pause(self) -> None:
        self._group.pause()

    def resume(self) -> None:
        self._group.resume()


class NewsWake(NobodyWakes):
    """For a log whose server tells of new tasks."""

    def __init__(self, news: LogNews) -> None:
        self._news = news

    async def listen(self, on_wake: Callable[[frozenset[int] | None], None]) -> None:
        await self._news.listen(on_wake)

    def wake(self, partitions: Iterable[int]) -> None:
        self._news.wake(partitions)

    def close(self) -> None:
        self._news.close()


class LoopbackWake(NobodyWakes):
    """Receives datagrams for this node, and sends them to the nodes of this machine."""

    def __init__(self, port: int, ports: Collection[int]) -> None:
        """``port``: ours. ``ports``: those of all nodes. It is read at each call, so it may change."""
        self._port = port
        self._ports = ports
        self._sender = WakeSender()
        self._signs: dict[int, socket.socket] = {}
        self._receiver: socket.socket | None = None
        self._on_wake: Callable[[frozenset[int] | None], None] = lambda partitions: None

    async def listen(self, on_wake: Callable[[frozenset[int] | None], None]) -> None:
        """Calls ``on_wake`` with the partitions that a datagram names, or with None for all.

        Raises OSError if the port is taken."""
        receiver = wake_socket()
        try:
            receiver.bind(("127.0.0.1", self._port))
        except OSError:
            receiver.close()
            raise
        self._receiver = receiver
        self._on_wake = on_wake
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(receiver.fileno(), self._receive)

    def _receive(self) -> bool:
        """Takes one datagram. Returns False if there is none."""
        if self._receiver is None:
            return False
        try:
            data = self._receiver.recv(2 * PARTITIONS_MAX + 1)
        except BlockingIOError:
            return False
        names_some = data and len(data) % 2 == 0  # one that is too long was cut to an odd length
        self._on_wake(frozenset(struct.unpack(f"<{len(data) // 2}H", data)) if names_some else None)
        return True

    def pause(self) -> None:
        if self._receiver is not None:
            self._loop.remove_reader(self._receiver.fileno())

    def resume(self) -> None:
        if self._receiver is not None:
            self._loop.add_reader(self._receiver.fileno(), self._receive)
            if all(self._receive() for _ in range(GATHERED_MAX)):
                self._on_wake(None)

    def wake(self, partitions: Iterable[int]) -> None:
        self._sender.send(self._ports, set(partitions))

    def own(self, partitions: Collection[int]) -> None:
        for partition in self._signs.keys() - partitions:
            self._signs.pop(partition).close()
        with suppress(OSError):  # no descriptor is free: all nodes are woken for the rest
            for partition in set(partitions) - self._signs.keys() if IS_LINUX else ():
                self._signs[partition] = owner_sign(self._port, partition)

    def close(self) -> None:
        self.own(())
        self._sender.close()
        if self._receiver is not None:
            self.pause()
            self._receiver.close()
            self._receiver = None
