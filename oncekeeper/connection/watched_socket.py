"""Tells a node that is slow from one that is paused, while a request waits for it.

The kernel takes requests for a paused node, so its connections look well. A short timeout would find such a node,
but would also send each request to all nodes whenever the log is slow.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable
from typing import Any


class NodeSilent(TimeoutError):
    """The node answers nothing at all."""


class WatchedSocket:
    """Calls ``is_alive`` each time that the socket's own timeout passes. Raises NodeSilent if that says no, and
    TimeoutError after a silence of ``timeout_s``."""

    def __init__(self, sock: socket.socket, timeout_s: float, is_alive: Callable[[], bool]) -> None:
        self._sock = sock
        self._timeout_s = timeout_s
        self._is_alive = is_alive

    def send(self, data: bytes) -> int:
        return self._watched(self._sock.send, data)

    def sendall(self, data: bytes) -> None:
        while data:
            data = data[self.send(data) :]

    def recv(self, size: int) -> bytes:
        return self._watched(self._sock.recv, size)

    def recv_into(self, buffer: Any) -> int:
        return self._watched(self._sock.recv_into, buffer)

    def _watched[T](self, call: Callable[[Any], T], argument: Any) -> T:
        began_s = time.monotonic()
        while True:
            try:
                return call(argument)
            except TimeoutError:
                if (left_s := began_s + self._timeout_s - time.monotonic()) <= 0:
                    raise
            if not self._is_alive():
                raise NodeSilent("it does not answer")
            self._sock.settimeout(min(left_s, self._sock.gettimeout() or left_s))
