"""Lets any thread of an I/O worker write to the node, without waiting for the node or for the event loop."""

from __future__ import annotations

import asyncio
import socket
import threading
from contextlib import suppress


class Outlet:
    """Writes to the socket directly while no earlier bytes wait. What does not fit goes through ``transport``,
    which only the event loop may write to."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, sock: socket.socket, transport: asyncio.Transport
    ) -> None:
        self._loop = loop
        self._sock = sock
        self._transport = transport
        self._lock = threading.Lock()
        self._rest: list[bytes | bytearray] = []  # on the way to the transport
        self._is_direct = True
        """Whether no bytes wait, here or in the transport, so that the next ones may go straight to the socket."""

    def write(self, data: bytes | bytearray) -> None:
        with self._lock:
            if self._is_direct:
                with suppress(OSError):  # the socket is full, or broken: the transport handles both
                    data = data[self._sock.send(data) :]
            if data:
                self._is_direct = False
                self._rest.append(data)
                self._loop.call_soon_threadsafe(self._pass_on)

    def _pass_on(self) -> None:
        with self._lock:
            rest = self._rest
            self._rest = []
            if not self._transport.is_closing():
                self._transport.write(b"".join(rest))
                self._is_direct = not self._transport.get_write_buffer_size()

    def close(self) -> None:
        """Closes the socket when all is sent. Call it on the event loop."""
        self._pass_on()
        self._transport.close()
