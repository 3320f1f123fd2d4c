"""A real PostgreSQL server in a temporary directory, and a PgBouncer in front of it."""

from __future__ import annotations

import atexit
import os
import pwd
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.errors import OncekeeperError
from oncekeeper.node.cluster.free_ports import free_ports

FAST = "-c fsync=off -c full_page_writes=off -c max_prepared_transactions=4 -c shared_buffers=16MB"
_EMPTY: dict[Path, Path] = {}  # by the server's programs: a folder with what their initdb has made


class PostgresServer:
    """A server on 127.0.0.1 with the user and database ``postgres``. ``of``: it is a replica of that server, or
    without ``follows`` a base backup of it."""

    def __init__(self, programs: Path, of: PostgresServer | None = None, *, follows: bool = True) -> None:
        self._programs = programs
        # The server refuses to run as root, and the caller's own directories may be closed to other users.
        self._home = Path(tempfile.mkdtemp(prefix="oncekeeper-pg-"))
        self._account: dict[str, Any] = {}
        if os.geteuid() == 0:
            nobody = pwd.getpwnam("nobody")
            os.chown(self._home, nobody.pw_uid, nobody.pw_gid)
            self._account = {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}
        self.data = self._home / "data"
        (self.port,) = free_ports(1)
        self.url = f"postgresql://postgres@127.0.0.1:{self.port}/postgres"
        if of is None:
            self._make_data()
        else:
            source = ("-h", "127.0.0.1", "-p", str(of.port), "-U", "postgres")
            as_replica = ["-R"] if follows else []
            self._call("pg_basebackup", *source, *as_replica, "-X", "stream", "-c", "fast", "--no-sync")

    def _make_data(self) -> None:
        """Only the first server of a process calls initdb. The others get a copy, which is much quicker."""
        if (empty := _EMPTY.get(self._programs)) is not None:
            subprocess.run(["cp", "-a", empty / "data", self._home], check=True)
            return
        self._call("initdb", "-U", "postgres", "-A", "trust", "-E", "UTF8", "--locale=C", "--no-sync")
        empty = Path(tempfile.mkdtemp(prefix="oncekeeper-pg-"))
        atexit.register(shutil.rmtree, empty, ignore_errors=True)
        subprocess.run(["cp", "-a", self.data, empty], check=True)
        _EMPTY[self._programs] = empty

    def start(self, settings: str = FAST) -> None:
        options = f"{settings} -c listen_addresses=127.0.0.1 -p {self.port} -k {self._home}"
        self._call("pg_ctl", "start", "-w", "-l", str(self._home / "server.log"), "-o", options)

    def stop(self) -> None:
        self._call("pg_ctl", "stop", "-m", "fast")

    def kill(self) -> None:
        """Ends the server without a checkpoint, as a crash does."""
        self._call("pg_ctl", "stop", "-m", "immediate")

    def promote(self) -> None:
        self._call("pg_ctl", "promote", "-w")

    def copy(self) -> None:
        """Keeps a copy of all data, as a backup does."""
        self.kill()
        subprocess.run(["cp", "-a", self.data, self._home / "copy"], check=True)
        self.start()

    def put_back(self) -> None:
        self.kill()
        shutil.rmtree(self.data)
        (self._home / "copy").rename(self.data)
        self.start()

    def run_client(self, program: str, *arguments: str | Path) -> None:
        """Runs a program such as pg_dump against this server."""
        where = ("-h", "127.0.0.1", "-p", str(self.port), "-U", "postgres")
        ended = subprocess.run(
            [self._programs / program, *where, *arguments], capture_output=True, check=False
        )
        if ended.returncode:
            raise RuntimeError(f"{program} {arguments}: {ended.stderr.decode(errors='replace')}")

    def remove(self) -> None:
        """Kills the server if it runs, and deletes its data."""
        with suppress(RuntimeError, FileNotFoundError):  # it does not run, or has been removed
            self.kill()
        shutil.rmtree(self._home, ignore_errors=True)

    def _call(self, program: str, *arguments: str) -> None:
        log = self._home / "call.log"
        with open(log, "wb") as output:  # not a pipe: the server would hold it open
            ended = subprocess.run(
                [self._programs / program, "-D", self.data, *arguments],
                stdout=output,
                stderr=output,
                cwd=self._home,
                check=False,
                **self._account,
            )
        if ended.returncode:
            raise RuntimeError(f"{program} {arguments}: {log.read_text()}")


@contextmanager
def pooled(
    program: Path,
    server_port: int,
    folder: Path,
    user: str = "postgres",
    mode: str = "transaction",
    passwords: Path | None = None,
) -> Iterator[int]:
    """The port of a PgBouncer in front of a server, which gives each transaction another connection. It logs in as
    ``user``, whatever its clients say. With ``passwords``, an ``auth_file`` that every user may read, it checks
    each client, and logs in under the client's name. ``user`` may use its console."""
    (port,) = free_ports(1)
    settings = folder / "pgbouncer.ini"
    login = "" if passwords else f"user={user}"
    check = f"auth_type=scram-sha-256\nauth_file={passwords}" if passwords else "auth_type=any"
    settings.write_text(
        f"[databases]\n* = host=127.0.0.1 port={server_port} {login}\n"
        f"[pgbouncer]\nlisten_addr=127.0.0.1\nlisten_port={port}\nunix_socket_dir=\n{check}\n"
        f"pool_mode={mode}\nadmin_users={user}\n"
    )
    log = folder / "pgbouncer.log"
    # Like the server, it refuses to run as root. So it reads its settings from an open file.
    with settings.open() as source, log.open("wb") as output:
        account: dict[str, Any] = {"user": "nobody"} if os.geteuid() == 0 else {}
        process = subprocess.Popen(
            [program, f"/dev/fd/{source.fileno()}"],
            pass_fds=[source.fileno()],
            stdout=output,
            stderr=output,
            **account,
        )
    try:
        eventually("PgBouncer listens", lambda: b"process up" in log.read_bytes())
        yield port
    finally:
        process.kill()
        process.wait(10)


class NoProgram(OncekeeperError):
    """A server's program is not installed."""


def find_postgres() -> Path:
    """Returns the directory of initdb. Raises NoProgram."""
    usual = sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True)
    folders = os.environ.get("ONCEKEEPER_POSTGRES") or os.pathsep.join(
        [*os.get_exec_path(), *map(str, usual)]
    )
    if not (found := shutil.which("initdb", path=folders)):
        raise NoProgram(
            "there is no PostgreSQL: install it, or name the directory of initdb in ONCEKEEPER_POSTGRES"
        )
    return Path(found).resolve().parent


def find_pgbouncer() -> Path:
    """Raises NoProgram."""
    name = os.environ.get("ONCEKEEPER_PGBOUNCER") or "pgbouncer"
    if not (found := shutil.which(name, path=os.pathsep.join([*os.get_exec_path(), "/usr/sbin"]))):
        raise NoProgram("there is no PgBouncer: install it, or name the program in ONCEKEEPER_PGBOUNCER")
    return Path(found)
