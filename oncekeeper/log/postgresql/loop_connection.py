"""A connection to PostgreSQL that an event loop uses itself: for notifications, and for short questions.

A thread would have to be woken for each notification and each question, and then wake the event loop. That takes
more processor time than to read a single task.

It applies the rules of oncekeeper/log/postgresql/server_connection.py without blocking. The backend of a statement
that it gives up is ended when its owner connects again.

A pooler gets one statement at a time. When PgBouncer has passed on an answer, it may give the server's process to
another client, although that process has got a part of our next statement.
"""

from __future__ import annotations

import asyncio
import select
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import psycopg
from psycopg.pq import ExecStatus
from psycopg.pq.abc import PGresult

from oncekeeper.errors import LogUnusable
from oncekeeper.log.postgresql import server_connection
from oncekeeper.log.postgresql.connection import Connection, raise_error

CHECKS = 20
_READ_ONLY = "the server has become read-only"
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
        self._asked: deque[tuple[OnAnswer, OnFailed]] = deque()
        self._unsent: deque[tuple[str, Sequence[Any]]] = deque()  # the last ones of ``_asked``
        self._result: PGresult | None = None
        self._loop = asyncio.get_running_loop()
        self._socket = self._server.socket
        self._errors = select.poll()
        self._errors.register(self._socket, select.POLLERR)
        self._server.enter_pipeline_mode()
        self._loop.add_reader(self._socket, self._readable)
        self._silent_checks = 0
        self._timer = self._loop.call_soon(self._check)

    def ask(self, statement: str, values: Sequence[Any], answer: OnAnswer, failed: OnFailed) -> None:
        """Calls ``answer`` later with the rows, or ``failed`` with the reason."""
        self._asked.append((answer, failed))
        self._unsent.append((statement, values))
        self._send_next()

    def _send_next(self) -> None:
        if not self._unsent or (len(self._unsent) < len(self._asked) and not self._connection.is_direct):
            return
        statement, values = self._unsent.popleft()
        try:
            if self._connection.has_other_isolation:
                self._connection.send("SET transaction_isolation = 'read committed'", ())
            self._connection.send(statement, values)
            self._server.pipeline_sync()
            if self._server.flush():
                self._loop.add_writer(self._socket, self._writable)
        except psycopg.Error as error:
            self._failed(error)

    async def rows(self, statement: str, values: Sequence[Any] = ()) -> list[tuple[Any, ...]]:
        """Raises LogUnusable. The statement may have been committed all the same."""
        future: asyncio.Future[list[tuple[Any, ...]] | str] = self._loop.create_future()

        def end(outcome: list[tuple[Any, ...]] | str) -> None:
            if not future.done():
                future.set_result(outcome)

        self.ask(statement, values, end, end)
        if isinstance(outcome := await future, str):
            raise LogUnusable(" ".join(outcome.split()))
        return outcome

    def _check(self) -> None:
        """Ends the connection if the server does not answer. It counts looks, and not seconds: if this process was
        paused, the answer may wait unread."""
        raw = self._connection.raw
        answer_s = server_connection.ANSWER_S
        self._silent_checks = self._silent_checks + 1 if self._asked else 0
        silent_s = (self._silent_checks - 1) * answer_s / CHECKS
        raw.waits_since_s = time.monotonic() - silent_s if self._asked else 0.0
        if self._silent_checks > CHECKS:
            raw.note_silence()
            self._failed(server_connection.StatementGivenUp(answer_s))
        elif raw.is_outdated:
            self._break(_READ_ONLY)
        else:
            self._timer = self._loop.call_later(answer_s / CHECKS, self._check)

    def release(self, reason: str) -> None:
        """Ends the use of the connection. The caller closes it."""
        if self._socket >= 0:
            self._loop.remove_reader(self._socket)
            self._loop.remove_writer(self._socket)
            self._timer.cancel()
            self._socket = -1
            for _, failed in self._asked:
                failed(reason)

    def found_read_only(self) -> None:
        self._failed(psycopg.errors.ReadOnlySqlTransaction(_READ_ONLY))

    def _failed(self, error: psycopg.Error) -> None:
        self._connection.raw.note_error(error)
        self._break(str(error))

    def _break(self, reason: str) -> None:
        if self._socket >= 0:
            self.release(reason)
            self._on_broken(reason)

    def _writable(self) -> None:
        try:
            if not self._server.flush():
                self._loop.remove_writer(self._socket)
        except psycopg.Error as error:
            self._failed(error)
        else:
            self._readable()  # libpq also reads while it writes

    def _readable(self) -> None:
        server = self._server
        if self._socket < 0:
            return
        try:
            server.consume_input()
            while self._asked and self._socket >= 0 and not server.is_busy():
                result = server.get_result()
                if result is None:
                    continue  # the next one belongs to the next statement
                raise_error(result)
                if result.status == ExecStatus.PIPELINE_SYNC:
                    assert self._result is not None
                    self._connection.raw.check_replicated()
                    answer, _ = self._asked.popleft()
                    self._silent_checks = 0
                    answer(self._connection.rows_of(self._result))
                    if self._socket >= 0:
                        self._send_next()
                self._result = result
            # After the results: libpq does not look for notifications behind a result that was not taken yet.
            while self._socket >= 0 and (notification := server.notifies()):
                self._on_notified(notification.extra.decode(errors="replace"))
            # uvloop calls a reader only once after a reset, and that call may find just the server's last words.
            if self._socket >= 0 and self._errors.poll(0):
                self._loop.call_soon(self._readable)
        except psycopg.Error as error:
            self._failed(error)
        except Exception as error:
            # A callback has raised. Later answers would stay unread, and a poll would have no successor.
            self._break(repr(error))
            raise
