"""A bank that takes the money and answers too late. It counts the charges outside of the system under test.

The first word of an order's name says what happens to its first request. Later ones are served at once.

    late     it is charged, and gets no answer
    slow     it gets no answer, and is charged only after somebody has asked twice whether it was
    reset    it is charged, and its connection is reset
    cut      it is charged, and gets half of an answer
    504      it is charged, and gets this status; so with other numbers
    busy     it is not charged, and gets a 503 with Retry-After
    lost     it is not charged, and gets no answer
"""

from __future__ import annotations

import socket
import struct
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.request import ProxyHandler, build_opener

TIMEOUT_S = 0.2
_open = build_opener(ProxyHandler({})).open


def charge(url: str, timeout_s: float = TIMEOUT_S) -> None:
    with _open(url, data=b"", timeout=timeout_s) as answer:
        answer.read()


def answer_to(url: str) -> bytes:
    with _open(url, timeout=60) as answer:
        return answer.read()


def is_charged(url: str) -> bool:
    return answer_to(url) == b"yes"


class LateBank(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Counter)
        self.requests: Counter[str] = Counter()
        self.questions: Counter[str] = Counter()
        self.lock = threading.Lock()

    def url(self, order: str) -> str:
        return f"http://127.0.0.1:{self.server_port}/{order}"

    def charges(self, order: str) -> int:
        """How often the order is charged in the end."""
        return max(0, self.requests[order] - order.startswith(("lost", "busy")))


class _Counter(BaseHTTPRequestHandler):
    server: LateBank

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        order = self.path.split("/")[1]  # an SDK adds a path of its own
        with self.server.lock:
            self.server.requests[order] += 1
            how = order.partition("-")[0] if self.server.requests[order] == 1 else "200"
        if how.isdigit():
            self._answer(b"", int(how))
        elif how == "busy":
            self._answer(b'{"error": {}}', 503, asks_to_wait=True)
        elif how == "cut":
            self._answer(b"half", lacking=4)
        elif how == "reset":
            self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self.rfile.close()
            self.connection.close()
        else:
            self.rfile.read()  # until the client gives up

    def do_GET(self) -> None:
        order = self.path[1:]
        bank = self.server
        with bank.lock:
            bank.questions[order] += 1
            is_on_its_way = order.startswith("slow") and bank.questions[order] <= 2
        self._answer(b"yes" if bank.charges(order) > is_on_its_way else b"no")

    def _answer(self, text: bytes, status: int = 200, lacking: int = 0, asks_to_wait: bool = False) -> None:
        self.send_response(status)
        if asks_to_wait:
            self.send_header("Retry-After", "1")
        self.send_header("Content-Length", str(len(text) + lacking))
        self.end_headers()
        self.wfile.write(text)

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def late_bank() -> Iterator[LateBank]:
    with LateBank() as bank:
        threading.Thread(target=bank.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield bank
        finally:
            bank.shutdown()
