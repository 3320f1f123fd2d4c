"""The servers that the systems need. Each starts when it is first needed, listens on loopback, and ends with the
bench."""

from __future__ import annotations

import itertools
import os
import shutil
import socket
from contextlib import ExitStack
from functools import cached_property
from pathlib import Path

from oncekeeper.chaos.harness.postgres_server import PostgresServer, find_postgres
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.local_kafka.trial import KAFKA, trial_log
from oncekeeper.cli.output import CliError
from oncekeeper.node.cluster.free_ports import free_ports
from oncekeeper.node.cluster.spawning import spawn

CONNECTIONS_MAX = 400


class Servers(ExitStack):
    """Each method returns the URL of a place that nobody has used."""

    def __init__(self, home: Path) -> None:
        super().__init__()
        self._home = home
        self._numbers = itertools.count()

    def database(self) -> str:
        import psycopg

        name = f"busy{next(self._numbers)}"
        with psycopg.connect(self._postgres, autocommit=True) as connection:
            connection.execute(f"CREATE DATABASE {name}".encode())
        return f"{self._postgres.rpartition('/')[0]}/{name}"

    def topics(self) -> str:
        return f"{self._kafka}{next(self._numbers)}"

    def redis(self) -> str:
        program = shutil.which(os.environ.get("ONCEKEEPER_REDIS") or "redis-server")
        if program is None:
            raise CliError("there is no Redis: install it, or name the program in ONCEKEEPER_REDIS")
        (port,) = free_ports(1)
        command = [
            program,
            "--bind",
            "127.0.0.1",
            "--port",
            str(port),
            "--save",
            "",
            "--dir",
            str(self._home),
        ]
        self.callback(self.enter_context(spawn(command, self._home / "redis.log")).kill)
        eventually("Redis listens", lambda: _listens(port))
        return f"redis://127.0.0.1:{port}/0"

    @cached_property
    def _postgres(self) -> str:
        server = PostgresServer(find_postgres())
        self.callback(server.remove)
        server.start(f"-c max_connections={CONNECTIONS_MAX}")
        return server.url

    @cached_property
    def _kafka(self) -> str:
        return self.enter_context(trial_log(KAFKA, self._home, "busy")).url


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
