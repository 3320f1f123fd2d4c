"""A connection to PostgreSQL that an event loop uses itself: for notifications, and for short questions.

A thread would have to be woken for each notification and each question, and then wake the event loop. That takes
more processor time than to read a single task.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import psycopg
from psycopg.pq import ExecStatus
from psycopg.pq.abc import PGresult

from oncekeeper.log.postgresql.connection import ANSWER_S, Connection, raise_error

OnAnswer = Callable[[list[tuple[Any, ...]]], None]
OnFailed = Callable[[str], None]


class LoopConnection:
    def __init__(
        self, connection: Connection, on_notified: Callable[[str], None], on_broken: OnFailed
    ) -> None:
        """Takes over the connection. Only the event loop that runs now may use it until ``release``.

        ``on_notified`` gets the payload of each notification. ``on_broken`` is called once, with the reason, when
        the connection can no longer be used."""
        self._connection = connection
        self._server = connection.raw.pgconn
        self._on_notified = on_notified
        self._on_broken = on_broken
        self._asked: deque[tuple[float, OnAnswer, OnFailed]] = deque()
        self._result: PGresult | None = None
        self._loop = asyncio.get_running_loop()
        self._socket = self._server.socket
        self._server.enter_pipeline_mode()
        self._loop.add_reader(self._socket, self._readable)

    def ask(self, statement: str, values: Sequence[Any], answer: OnAnswer, failed: OnFailed) -> None:
        """Calls ``answer`` later with the rows, or ``failed`` with the reason."""
        self._asked.append((time.monotonic(), answer, failed))
        try:
            self._connection.send(statement, values)
            self._server.pipeline_sync()
            self._server.flush()
        except psycopg.Error as error:
            self._break(str(error))

    def check(self) -> None:
        """Call it now and then: it ends the connection if the server does not answer."""
        if self._asked and time.monotonic() > self._asked[0][0] + ANSWER_S:
            self._break(f"no answer within {ANSWER_S:.0f} s")

    def release(self, reason: str) -> None:
        """Ends the use of the connection. The caller closes it."""
        if self._socket >= 0:
            self._loop.remove_reader(self._socket)
            self._socket = -1
            for _, _, failed in self._asked:
                failed(reason)

    def _break(self, reason: str) -> None:
        if self._socket >= 0:
            self.release(reason)
            self._on_broken(reason)

    def _readable(self) -> None:
        server = self._server
        try:
            server.consume_input()
            while notification := server.notifies():
                self._on_notified(notification.extra.decode(errors="replace"))
            while self._asked and self._socket >= 0 and not server.is_busy():
                result = server.get_result()
                if result is None:
                    continue  # the next one belongs to the next statement
                raise_error(result)
                if result.status == ExecStatus.PIPELINE_SYNC:
                    assert self._result is not None
                    _, answer, _ = self._asked.popleft()
                    answer(self._connection.rows_of(self._result))
                self._result = result
        except psycopg.Error as error:
            self._break(str(error))
