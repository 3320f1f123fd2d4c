"""A proxy on loopback with the faults of real ones: it fails after it has passed a request on, limits the size of
bodies, is slow, or does not carry WebSockets. A test may change its attributes at any time."""

from __future__ import annotations

import re
import socket
import socketserver
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from queue import SimpleQueue
from typing import BinaryIO


class BadProxy(socketserver.ThreadingTCPServer):
    daemon_threads = True
    request_queue_size = 128

    body_bytes_max = 1 << 40
    bytes_per_s = 0
    """Of each WebSocket, in each direction. What waits is buffered without a limit."""
    carries_websockets = True
    refused = websockets = 0

    def __init__(self, node: str) -> None:
        super().__init__(("127.0.0.1", 0), _Connection)
        self.node = "127.0.0.1", int(node.rpartition(":")[2])
        self.address = f"127.0.0.1:{self.server_address[1]}"
        self.failures: dict[str, int] = {}
        """By path: the status that replaces each answer of the node; 0 closes the connection."""


class _Connection(socketserver.StreamRequestHandler):
    server: BadProxy

    def handle(self) -> None:
        with (
            suppress(OSError),
            socket.create_connection(self.server.node) as node,
            node.makefile("rb") as answers,
        ):
            while self._pass_on(node, answers):
                pass

    def _pass_on(self, node: socket.socket, answers: BinaryIO) -> bool:
        proxy = self.server
        head, length = _head(self.rfile)
        if length > proxy.body_bytes_max:
            proxy.refused += 1
            return self._fail(413)  # without reading the body
        if not proxy.carries_websockets:
            head = re.sub(rb"(?im)^(upgrade|connection):.*\n", b"", head)
        node.sendall(head + self.rfile.read(length))
        answer, length = _head(answers)
        answer += answers.read(length)
        if (status := proxy.failures.get(head.split()[1].decode())) is not None:
            return self._fail(status)
        self.wfile.write(answer)
        if not answer.startswith(b"HTTP/1.1 101"):
            return True
        proxy.websockets += 1
        back = threading.Thread(target=self._copy, args=(answers, self.connection), daemon=True)
        back.start()
        self._copy(self.rfile, node)
        back.join()
        return False

    def _fail(self, status: int) -> bool:
        if status:
            self.wfile.write(
                b"HTTP/1.1 %d No\r\nContent-Length: 6\r\nConnection: close\r\n\r\n<html>" % status
            )
        return False

    def _copy(self, source, target: socket.socket) -> None:
        buffered: SimpleQueue[bytes] = SimpleQueue()

        def read() -> None:
            with suppress(OSError, ValueError):
                while data := source.read1(16384):
                    buffered.put(data)
            buffered.put(b"")

        threading.Thread(target=read, daemon=True).start()
        with suppress(OSError):
            while data := buffered.get():
                time.sleep(len(data) / self.server.bytes_per_s if self.server.bytes_per_s else 0)
                target.sendall(data)
            target.shutdown(socket.SHUT_RDWR)


def _head(source: BinaryIO) -> tuple[bytes, int]:
    head = b""
    while not head.endswith(b"\r\n\r\n"):
        if not (line := source.readline()):
            raise ConnectionError
        head += line
    length = re.search(rb"(?i)\ncontent-length: (\d+)", head)
    return head, int(length[1]) if length else 0


@contextmanager
def bad_proxy(node: str, **faults: object) -> Iterator[BadProxy]:
    with BadProxy(node) as proxy:
        vars(proxy).update(faults)
        threading.Thread(target=proxy.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield proxy
        finally:
            proxy.shutdown()
