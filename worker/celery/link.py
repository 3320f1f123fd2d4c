"""Starts the companion (node/companion/), and exchanges frames with it."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import threading
from collections import deque
from contextlib import suppress

import msgspec

from oncekeeper.node.cluster.spawning import child_environment
from oncekeeper.worker import strays
from oncekeeper.worker.companion_frames import FromCompanion, ToCompanion
from oncekeeper.worker.frames import Frames, encode

RECEIVE_BYTES = 1 << 16

_decode = msgspec.msgpack.Decoder(FromCompanion).decode


class CompanionLink:
    def __init__(self, url: str, name: str) -> None:
        self._socket, theirs = socket.socketpair()
        self._socket.setblocking(True)  # the application may have set a default timeout
        # The companion notices the end of this process by the end of the socket.
        os.register_at_fork(after_in_child=self._socket.close)
        with theirs:
            self.process = subprocess.Popen(
                [sys.executable, "-P", "-m", "oncekeeper.node.companion", str(theirs.fileno()), url, name],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                pass_fds=(theirs.fileno(),),
                env={name: value for name, value in child_environment().items() if name != strays.VARIABLE},
                start_new_session=True,  # it must outlive a kill of the worker's process group
            )
        self._frames = Frames()
        self._out: deque[bytearray] = deque()
        """Encoded frames that wait to be sent."""
        self._sending = threading.Lock()
        """Whoever holds it sends all of ``_out``, also the frames of others."""

    def fileno(self) -> int:
        return self._socket.fileno()

    def send(self, frame: ToCompanion) -> None:
        """Threads and signal handlers may call it, so it never waits for the lock."""
        self._out.append(encode(frame))
        while self._out and self._sending.acquire(blocking=False):
            try:
                with suppress(OSError, IndexError):  # ``receive`` tells that the companion has ended
                    self._socket.sendall(self._out.popleft())
            finally:
                self._sending.release()

    def receive(self) -> list[FromCompanion]:
        """Call it when the socket is readable. Raises EOFError if the companion has ended."""
        with suppress(ConnectionError):
            if data := self._socket.recv(RECEIVE_BYTES):
                return [_decode(payload) for payload in self._frames.feed(data)]
        raise EOFError

    def close(self) -> None:
        self._socket.close()
