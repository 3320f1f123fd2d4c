"""The process that takes submits from the programs of this machine (oncekeeper/storing/writer_protocol.py).

While it commits, the next submits arrive, and they share the next commit. It answers a submit only after the
commit, so it may be killed at any moment: programs without an answer store their tasks by themselves.

It is no part of a node's process, so that submits never wait for Raft, and Raft never waits for submits.
"""

from __future__ import annotations

import select
import signal
import socket
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from oncekeeper.node.writer.rounds import Request, serve_round
from oncekeeper.storing import writer_protocol as protocol
from oncekeeper.storing.log_handle import LogHandle

IDLE_S: Final = 30.0
"""After this long without a request the process ends, and gives its memory back."""
COMPANY_S: Final = 0.05
"""The writer tells a program that it is not alone if another program has sent a request within this time."""
WAKE_S: Final = 0.002
"""Nodes are woken at most this often."""
GATHER_S_MAX: Final = 0.001
ROUND_REQUESTS_MAX: Final = 256
_STOPS: Final = {signal.SIGTERM}


class SharedWriter:
    def __init__(self, listener: socket.socket, directory: Path, log: LogHandle) -> None:
        self._listener = listener
        self._directory = directory
        self._log = log
        self._programs: dict[int, socket.socket] = {}
        self._poll = select.epoll()
        self._last_program = 0
        self._company_until = self._next_wake = 0.0
        self._grown: set[int] = set()
        self._awaited: set[socket.socket] = set()
        self._awaited_until = 0.0
        listener.setblocking(False)
        self._poll.register(listener, select.EPOLLIN)

    def run(self) -> None:
        """Serves programs until none has sent a request for IDLE_S."""
        while (
            ready := self._poll.poll(WAKE_S if self._grown else IDLE_S, ROUND_REQUESTS_MAX)
        ) or self._grown:
            # SIGTERM waits for the end of the round. Otherwise programs would not learn whether their key was new.
            signal.pthread_sigmask(signal.SIG_BLOCK, _STOPS)
            if requests := self._gather(ready):
                began = time.monotonic()
                self._awaited.clear()
                self._grown |= serve_round(requests, self._log.commit)
                now = time.monotonic()
                self._awaited_until = now + min(now - began, GATHER_S_MAX)
            self._wake()
            signal.pthread_sigmask(signal.SIG_UNBLOCK, _STOPS)

    def _gather(self, ready: list[tuple[int, int]]) -> list[Request]:
        """Returns the requests of the next round.

        Under load, the programs that were just answered send again in a moment. Without them they would form a
        second group, and each commit would be half as large. So we wait for them, but no longer than the last
        commit took."""
        requests = list(self._requests(ready))
        while requests and self._awaited and (left_s := self._awaited_until - time.monotonic()) > 0:
            select.select([self._poll], [], [], left_s)  # epoll itself counts only whole milliseconds
            requests += self._requests(self._poll.poll(0, ROUND_REQUESTS_MAX))
        return requests

    def _wake(self) -> None:
        if not self._log.is_file:
            self._grown.clear()  # such a log tells the nodes itself
        elif self._grown and (now := time.monotonic()) >= self._next_wake:
            self._log.wake(self._grown)
            self._grown.clear()
            self._next_wake = now + WAKE_S

    def _requests(self, ready: list[tuple[int, int]]) -> Iterator[Request]:
        for number, events in ready:
            if (program := self._programs.get(number)) is None:
                self._accept()
                continue
            if events & select.EPOLLHUP:  # the program has stored its tasks by itself, or given up
                self._drop(program)
                continue
            try:
                submits = protocol.decode_request(program.recv(protocol.PACKET_BYTES_MAX))
            except OSError, msgspec.DecodeError:  # it has gone, or is of a newer release
                self._drop(program)
                continue
            self._awaited.discard(program)
            if number != self._last_program:
                self._last_program = number
                self._company_until = time.monotonic() + COMPANY_S
            yield Request(submits, partial(self._answer, program))

    def _answer(self, program: socket.socket, known: list[int | None]) -> None:
        answer = protocol.WriterAnswer(known, time.monotonic() < self._company_until)
        try:
            program.send(protocol.encode(answer))
            self._awaited.add(program)
        except OSError:
            self._drop(program)

    def _accept(self) -> None:
        """Raises OSError if this process can open no more files. It ends then, and programs go on by themselves."""
        try:
            program, _ = self._listener.accept()
        except BlockingIOError, ConnectionAbortedError:
            return
        with suppress(OSError):  # it has gone already
            if protocol.is_trusted(program, self._directory):
                program.setblocking(False)
                program.send(protocol.GREETING)
                self._poll.register(program, select.EPOLLIN)
                self._programs[program.fileno()] = program
                return
        program.close()

    def _drop(self, program: socket.socket) -> None:
        # The program may have been dropped already, while its request waited for the rest of the round.
        if self._programs.pop(program.fileno(), None) is not None:
            self._poll.unregister(program)
            program.close()
