"""The ``ApiClient`` of a program that has only the database's URL, and its connection for questions."""

from __future__ import annotations

import secrets
import selectors
import socket
import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import psycopg

from oncekeeper.connection.api_client import ApiClient, NoReply, Reply, refusal_of
from oncekeeper.diskless.asker import LATE_S, Asker, OpenQuestion
from oncekeeper.diskless.questions import ApiRequest
from oncekeeper.diskless.schema import identity_at
from oncekeeper.encryption.keyring import NO_KEYS
from oncekeeper.errors import ClusterUnreachable, Refused
from oncekeeper.log.plugins import ring_of
from oncekeeper.log.port import is_refused_login
from oncekeeper.log.postgresql.address import parse_url, unusable
from oncekeeper.log.postgresql.connection import Connection


class OwnLine:
    """An AskingLine with a connection of its own."""

    container = ""

    def __init__(self, url: str) -> None:
        self._url = url
        self.address = parse_url(url)
        self.schema = self.address.schema
        self.channel = f"oncekeeper_{secrets.token_hex(8)}"
        self.ring = NO_KEYS
        self._connection: Connection | None = None
        self._listens: bool | None = None
        self._is_listening = False
        self._woken, self._waker = socket.socketpair()
        for end in (self._woken, self._waker):
            end.setblocking(False)
            weakref.finalize(self, end.close).atexit = False  # the program's own exit handlers may still ask

    def open(self) -> bool:
        if self._connection is not None and self._connection.raw.is_spent:
            self.close()
        try:
            if (connection := self._connection) is None:
                connection = self._connection = Connection(self.address, "questions")
                self.ring = ring_of(identity_at(connection, self._url, create=False).log)
                connection.raw.add_notify_handler(lambda _: self.wake())
                if self._listens is None:
                    self._listens = connection.keeps_session()
            if self._listens and not self._is_listening:
                connection.execute(f"LISTEN {self.channel}")
                self._is_listening = True
        except psycopg.Error as error:
            raise unusable(self.address, error) from error
        return bool(self._listens)

    def rows(self, statement: str, values: Sequence[Any]) -> list[tuple[Any, ...]]:
        connection = self._connection
        assert connection is not None
        try:
            if not connection.has_other_isolation:
                return connection.execute(statement, values).fetchall()
            with connection.begun():
                answer = connection.execute(statement, values)
                connection.execute("COMMIT")
            return answer.fetchall()
        except psycopg.Error as error:
            raise unusable(self.address, error) from error

    def sleep(self, wait_s: float) -> None:
        server = None if self._connection is None else self._connection.raw.pgconn
        if server is not None and server.notifies():
            return
        with selectors.DefaultSelector() as selector:
            selector.register(self._woken, selectors.EVENT_READ)
            if server is not None:
                selector.register(server.socket, selectors.EVENT_READ)
            selector.select(wait_s)
        with suppress(BlockingIOError):
            self._woken.recv(4096)
        if server is not None:
            try:
                server.consume_input()
                while server.notifies():
                    pass
            except psycopg.Error:
                self.close()  # the server has ended the connection, and ``open`` makes another

    def rest(self, wait_s: float) -> None:
        """Stops listening: the server wakes each connection that listens, on whichever channel, for every
        submit."""
        if self._connection is not None and self._is_listening:
            self._is_listening = False
            try:
                self._connection.execute("UNLISTEN *")
            except psycopg.Error:
                self.close()
        self.sleep(wait_s)

    def wake(self) -> None:
        with suppress(BlockingIOError):  # it is full of earlier wakes
            self._waker.send(b".")

    def close(self) -> None:
        if self._connection is not None:
            self._connection.raw.close()
            self._connection = None
            self._is_listening = False


class DatabaseClient(ApiClient):
    """A node's address is the name of its container."""

    def __init__(self, url: str, own_container: ApiClient | None = None) -> None:
        """``own_container`` is asked if the database refuses this process's login."""
        self._own_container = own_container
        line = OwnLine(url)
        super().__init__([], "", None, str(line.address))
        self.asker = Asker(line, self._name)

    def ask(
        self,
        method: str,
        path: str,
        body: bytes | None = None,
        *,
        kind: str = "application/json",
        timeout_s: float,
        connect_s: float,
        on_lost: Callable[[str], None] = lambda node: None,
        large_path: str = "",
    ) -> dict[str, Any]:
        question = self.asker.ask(ApiRequest(method, path, body, kind), timeout_s)
        try:
            reply = self._reply_to(question, timeout_s)
        except ClusterUnreachable as error:
            if self._own_container is None or error.maybe or not is_refused_login(error):
                raise
            return self._own_container.ask(
                method, path, body, kind=kind, timeout_s=timeout_s, connect_s=connect_s, on_lost=on_lost
            )
        finally:
            for container in question.lost:
                on_lost(container)
        try:
            answer = reply.document(self.float_hook)
        except ValueError as error:
            raise Refused(f"{self._name}: {error}", reply.status) from error
        if reply.status >= 400:
            raise refusal_of(reply.status, answer, question.maybe and method != "GET")
        return answer

    def ask_one(
        self,
        node: str,
        method: str,
        path: str,
        body: bytes | None = None,
        *,
        kind: str = "application/json",
        timeout_s: float,
        connect_s: float,
    ) -> Reply:
        try:
            return self._reply_to(
                self.asker.ask(ApiRequest(method, path, body, kind), timeout_s, node), timeout_s
            )
        except ClusterUnreachable as error:
            raise NoReply(error, error.maybe) from error

    def _reply_to(self, question: OpenQuestion, timeout_s: float) -> Reply:
        try:
            return question.reply.result(timeout_s + LATE_S)
        except TimeoutError:
            silent = ClusterUnreachable(f"{self._name}: the database does not answer")
            silent.maybe = question.asked_s > 0
            raise silent from None

    def close(self) -> None:
        self.asker.close()
