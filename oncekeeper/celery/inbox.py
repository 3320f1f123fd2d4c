"""The broadcasts that wait for the consumers of one connection."""

from __future__ import annotations

import os
import socket
from collections import deque
from collections.abc import Callable
from contextlib import suppress


class Inbox:
    """Hands deliveries from the threads that listen to the thread that drains the connection."""

    def __init__(self) -> None:
        self._waiting: deque[Callable[[], None]] = deque()
        self.pid = os.getpid()
        self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(False)
        self._writer.setblocking(False)

    def put(self, delivery: Callable[[], None]) -> None:
        self._waiting.append(delivery)
        self._wake()

    def fileno(self) -> int:
        return self._reader.fileno()

    def deliver(self) -> bool:
        """Delivers only one message, because callers of ``drain_events`` count their calls."""
        with suppress(BlockingIOError):
            self._reader.recv(4096)
        if not self._waiting:
            return False
        delivery = self._waiting.popleft()
        if self._waiting:
            self._wake()
        delivery()
        return True

    def _wake(self) -> None:
        with suppress(OSError):  # it is full, and so readable; or it is closed
            self._writer.send(b"!")

    def close(self) -> None:
        self._reader.close()
        self._writer.close()
