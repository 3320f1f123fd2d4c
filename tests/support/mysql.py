"""A real server of MariaDB in a temporary directory. ONCEKEEPER_MYSQL may name MySQL's server instead."""

from __future__ import annotations

import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import pymysql

from oncekeeper.chaos.harness.waiting import eventually
from tests.support.programs import run_program, tool


@contextmanager
def running_mysql() -> Iterator[str]:
    """Yields the path of the server's socket. It has no port, and asks for no password."""
    program = tool("get-mariadb")
    with tempfile.TemporaryDirectory() as folder:
        socket = f"{folder}/socket"
        command = [
            program,
            "--no-defaults",
            f"--datadir={folder}/data",
            *["--user=root"] * (os.getuid() == 0),
        ]
        os.mkdir(f"{folder}/data")
        if "MariaDB" not in run_program([program, "--version"]).stdout:
            command.append("--mysqlx=OFF")
            run_program([*command, "--initialize-insecure"])
        options = [
            f"--socket={socket}",
            "--skip-networking",
            "--skip-grant-tables",
            f"--log-error={folder}/log",
        ]
        with subprocess.Popen([*command, *options], stderr=subprocess.DEVNULL) as server:
            try:
                eventually("the server answers", lambda: _answers(socket))
                yield socket
            finally:
                server.kill()


def _answers(socket: str) -> bool:
    with suppress(pymysql.OperationalError):
        return bool(os.path.exists(socket) and mysql_rows(socket, None, "SELECT 1"))
    return False


def mysql_rows(socket: str, name: str | None, statement: str) -> list[Any]:
    with pymysql.connect(unix_socket=socket, user="root", database=name, autocommit=True) as server:
        cursor = server.cursor()
        cursor.execute(statement)
        return list(cursor.fetchall())


def new_mysql(socket: str) -> dict[str, Any]:
    """Makes an empty database with MariaDB's own default of characters, and returns Django's settings for it."""
    mysql_rows(socket, None, "DROP DATABASE IF EXISTS shop")
    mysql_rows(socket, None, "CREATE DATABASE shop CHARACTER SET latin1")
    return {"ENGINE": "django.db.backends.mysql", "NAME": "shop", "USER": "root", "HOST": socket}
