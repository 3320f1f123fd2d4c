"""A partner's HTTP service, which books orders outside of the system, and misbehaves as it is told.

    POST /JOB/N/TOKEN/PART/ANSWERS/…   books a part of a task's effect, for the run with this token
    GET  /JOB/N                        returns the token of each part that is booked

ANSWERS has a word for each request in turn, with dashes between them. Any further request is served well. A run
has several requests for one part only if its SDK retries by itself, so the token tells such a repeat from a second
run. The partner books a request only once if it has an idempotency key.

    late      it is booked, and gets no answer
    slow      it gets no answer, and is booked after SLOW_S
    lost      it is not booked, and gets no answer
    closed    it is booked, and its connection is closed
    dropped   it is not booked, and its connection is closed
    half      it is booked, and gets half of an answer
    garbled   it is booked, and gets a gateway's page with the status 200
    busy      it is not booked, and gets a 503 with Retry-After
    504       it is not booked, and gets this status; so with other numbers
    booked504 it is booked, and gets this status
"""

from __future__ import annotations

import json
import socket
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from tests.applications.plan import BOOKED, SLOW_S
from tests.applications.witness import Witness

PAGE = b"<html>a gateway</html>"
REFUSAL = json.dumps({"error": {"type": "invalid_request_error", "message": "as planned"}}).encode()


class Partner(ThreadingHTTPServer):
    request_queue_size = 1024

    def __init__(self, witness: Witness, closed_port: int) -> None:
        super().__init__(("127.0.0.1", 0), _Desk)
        self.urls = f"http://127.0.0.1:{self.server_port}", f"http://127.0.0.1:{closed_port}"
        """Its own, and one at which connections are refused."""
        self._witness = witness
        self._lock = threading.Lock()
        self._books: defaultdict[tuple[str, int], dict[int, str]] = defaultdict(dict)
        self._keys: set[str] = set()
        self._requests = Counter[tuple[str, int]]()  # by token and part
        self._open: list[tuple[str, int]] = []  # the task of each request that may still be booked

    def is_busy(self, *task: object) -> bool:
        """Whether a request may still be booked: one of this job and number, or else any."""
        with self._lock:
            return task in self._open if task else bool(self._open)

    def books(self, job: str, n: int) -> dict[int, str]:
        with self._lock:
            return dict(self._books[job, n])

    def take(self, job: str, n: int, token: str, part: int, answers: list[str], key: str) -> str:
        """Books a request or not, and returns how it is to be answered."""
        with self._lock:
            earlier = self._requests[token, part]
            self._requests[token, part] += 1
            self._open.append((job, n))
        answer = answers[earlier] if earlier < len(answers) else "ok"
        self._witness.write("request", job, n, token=token, part=part, answer=answer)
        if answer == "slow":
            time.sleep(SLOW_S)
        if answer in ("ok", *BOOKED):
            self.book(job, n, token, part, key)
        with self._lock:
            self._open.remove((job, n))
        return answer

    def book(self, job: str, n: int, token: str, part: int, key: str = "") -> None:
        with self._lock:
            if key and key in self._keys:
                return
            self._keys.add(key)
            self._books[job, n].setdefault(part, token)
            self._witness.write("booked", job, n, token=token, part=part)


class _Desk(BaseHTTPRequestHandler):
    server: Partner

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        job, n, token, part, answers = self.path.split("/")[1:6]
        key = self.headers.get("Idempotency-Key", "")
        answer = self.server.take(job, int(n), token, int(part), answers.split("-"), key)
        with suppress(ConnectionError):  # the client has given up, or has died
            self._answer_as(answer.removeprefix("booked"))

    def do_GET(self) -> None:
        job, n = self.path.split("/")[1:]
        with suppress(ConnectionError):
            self._answer(200, json.dumps(self.server.books(job, int(n))).encode())

    def _answer_as(self, answer: str) -> None:
        match answer:
            case "ok":
                self._answer(200, b"{}")
            case "late" | "lost":
                self.rfile.read()  # until the client gives up
            case "half":
                self._answer(200, b"{", {"Content-Length": "2"})
            case "garbled":
                self._answer(200, PAGE)
            case "busy":
                self._answer(503, REFUSAL, {"Retry-After": "1"})
            case status if status.isdigit():
                self._answer(int(status), REFUSAL if 400 <= int(status) <= 500 else PAGE)

    def _answer(self, status: int, body: bytes, more: dict[str, str] | None = None) -> None:
        kind = "text/html" if body == PAGE else "application/json"
        self.send_response(status)
        for name, value in {"Content-Type": kind, "Content-Length": str(len(body)), **(more or {})}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def running_partner(witness: Witness) -> Iterator[Partner]:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with Partner(witness, closed.getsockname()[1]) as partner:
            threading.Thread(target=partner.serve_forever, args=(0.05,), daemon=True).start()
            try:
                yield partner
            finally:
                partner.shutdown()
