"""A real PostgreSQL server in a temporary directory, a pooler, and a proxy that can swallow the answer to COMMIT.

``make postgres-tests`` runs the same tests on other servers, whose programs ONCEKEEPER_POSTGRES names. With
ONCEKEEPER_TESTS_AS_GUEST=1, ``running_postgres`` is behind a pooler, and its user has only the documented rights.
"""

from __future__ import annotations

import os
import re
import signal
import socket
import socketserver
import tempfile
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import Any
from uuid import uuid4

import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy import event

from oncekeeper.chaos.harness import postgres_server
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.log.postgresql.urls import split_schema
from tests.support.programs import tool

AS_GUEST = os.environ.get("ONCEKEEPER_TESTS_AS_GUEST") == "1"
not_as_guest = pytest.mark.skipif(AS_GUEST, reason="the test needs a superuser, or a session of its own")


class PostgresServer(postgres_server.PostgresServer):
    def __init__(self, of: PostgresServer | None = None, *, follows: bool = True) -> None:
        super().__init__(Path(tool("get-postgres")), of, follows=follows)


@contextmanager
def running_server() -> Iterator[PostgresServer]:
    server = PostgresServer()
    try:
        server.start()
        yield server
    finally:
        server.remove()


@contextmanager
def running_postgres() -> Iterator[int]:
    """The port of a new server, see PostgresServer."""
    with running_server() as server:
        if not AS_GUEST:
            yield server.port
            return
        # Tests go on naming the user "postgres". The pooler logs in as the guest instead.
        add_guest(server.port, "guest")
        with tempfile.TemporaryDirectory() as folder, pooled(server.port, Path(folder), "guest") as port:
            yield port


def _prepare_nothing(dialect: sa.Dialect, _: object, __: object, options: dict[str, Any]) -> None:
    """Sets what docs/reference/outbox.md asks of an application's engines behind a pooler."""
    if dialect.driver == "psycopg":
        options["prepare_threshold"] = None
    elif dialect.driver == "asyncpg":
        options.update(statement_cache_size=0, prepared_statement_cache_size=0)
        options["prepared_statement_name_func"] = lambda: f"s{uuid4().hex}"


if AS_GUEST:
    event.listen(sa.Engine, "do_connect", _prepare_nothing)


def end_connection(url: str, process: int) -> None:
    """Ends a process of the server, and waits until it is gone."""
    with psycopg.connect(split_schema(url)[0], autocommit=True) as admin:
        end = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE pid = %s"
        eventually("the process has ended", lambda: not admin.execute(end, (process,)).fetchall())


def add_guest(port: int, user: str) -> None:
    """Adds a user who may create schemas in the database ``postgres``, and owns the application's schema."""
    with psycopg.connect(f"postgresql://postgres@127.0.0.1:{port}/postgres") as admin:
        admin.execute(
            f"CREATE ROLE {user} LOGIN; GRANT CREATE ON DATABASE postgres TO {user};"
            f" ALTER SCHEMA public OWNER TO {user}".encode()
        )


def pooled(
    server_port: int, folder: Path, user: str = "postgres", mode: str = "transaction"
) -> AbstractContextManager[int]:
    return postgres_server.pooled(Path(tool("get-pgbouncer")), server_port, folder, user, mode)


class CommitProxy(socketserver.ThreadingTCPServer):
    """Passes PostgreSQL connections on, and spoils the first COMMIT of an engine that asked for it (``spoil``)."""

    daemon_threads = True

    def __init__(self, server_port: int) -> None:
        super().__init__(("127.0.0.1", 0), _Link)
        self.server_port = server_port
        self.port = self.server_address[1]
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def spoil(self, engine: sa.Engine, how: str) -> None:
        """Spoil the COMMIT of a mark on the engine's next new connection.

        "question": it never reaches the server; "answer": the server commits, and its answer is swallowed. Then the
        connection is closed, or with "kill, " before it the engine's process is killed.
        """

        @event.listens_for(engine, "connect", once=True)
        def tell_the_proxy(connection: Any, _: object) -> None:
            # By way of the connection, because the engine's process may be another one than the proxy's.
            cursor = connection.cursor()
            cursor.execute(spoils(how))
            cursor.close()
            connection.rollback()


def spoils(how: str) -> str:
    """A statement that tells the proxy what to do with its connection (``CommitProxy.spoil``)."""
    return f"SELECT 'to the proxy: {os.getpid()} {how}.'"


class _Link(socketserver.BaseRequestHandler):
    """One connection. This thread reads from the client, and another one from the database."""

    server: CommitProxy

    def handle(self) -> None:
        self.spoil = ""
        self.swallow = False
        pid = 0
        marked = False
        self.far = socket.create_connection(("127.0.0.1", self.server.server_port))
        for sock in (self.request, self.far):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        answers = threading.Thread(target=self.answer, daemon=True)
        answers.start()
        while data := receive(self.request):
            if told := TO_PROXY.search(data):
                pid = int(told[1])
                self.spoil = told[2].decode()
            marked = marked or (MARK.search(data) is not None and WITNESS not in data)
            if self.spoil and marked and b"COMMIT" in data:
                if self.spoil.endswith("answer"):
                    self.swallow = True
                    self.far.sendall(data)
                    if self.spoil == "answer":
                        continue  # a pipeline's last packet may be yet to come; ``answer`` hangs up
                    answers.join()  # the server has committed
                if self.spoil.startswith("kill"):
                    os.kill(pid, signal.SIGKILL)
                break
            self.far.sendall(data)
        hang_up(self.far)  # and ``request`` is closed when we return

    def answer(self) -> None:
        while (data := receive(self.far)) and not self.swallow:
            self.request.sendall(data)
        if not self.swallow or self.spoil == "answer":
            hang_up(self.request)


WITNESS = b"ON CONFLICT DO NOTHING"  # such a row is in the table of marks, but is no mark
MARK = re.compile(rb'INSERT INTO [a-z_0-9."]*(effects|batches)')
TO_PROXY = re.compile(rb"to the proxy: (\d+) ([a-z, ]+)\.")


def receive(sock: socket.socket) -> bytes:
    try:
        return sock.recv(65536)
    except OSError:
        return b""  # closed by the other thread, or by a process that was killed


def hang_up(sock: socket.socket) -> None:
    """Unlike ``close``, this also ends a ``recv`` that another thread waits in."""
    with suppress(OSError):  # the other side was first
        sock.shutdown(socket.SHUT_RDWR)
