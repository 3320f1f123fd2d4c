"""The servers that the systems need. Each is new, and listens on loopback. PostgreSQL has its defaults."""

from __future__ import annotations

import os
import pwd
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from oncekeeper.chaos.harness.toxiproxy import Toxiproxy, find_server
from oncekeeper.node.cluster.free_ports import free_ports

NONE, REDIS, SYNCING_REDIS, POSTGRES = "none", "Redis", "Redis that syncs each write", "PostgreSQL"
START_S_MAX = 60.0


class Server(NamedTuple):
    url: str
    pid: int


@contextmanager
def running_server(kind: str, place: Path, redis: str | None = None, away_ms: int = 0) -> Iterator[Server]:
    """Runs a server with its data in ``place``. ``redis`` is that server's program."""
    if kind == NONE:
        yield Server("", 0)
    elif kind == POSTGRES and away_ms:
        with _postgres(place) as server, closing(Toxiproxy(find_server(), place / "toxiproxy.log")) as proxy:
            near, far = f"127.0.0.1:{urlsplit(server.url).port}", f"127.0.0.1:{free_ports(1)[0]}"
            proxy.call("POST", "/proxies", {"name": "far", "listen": far, "upstream": near})
            proxy.call("POST", "/proxies/far/toxics", {"type": "latency", "attributes": {"latency": away_ms}})
            yield server._replace(url=server.url.replace(near, far))
    else:
        with _postgres(place) if kind == POSTGRES else _redis(place, redis, kind == SYNCING_REDIS) as server:
            yield server


@contextmanager
def _redis(place: Path, program: str | None, syncs: bool) -> Iterator[Server]:
    program = program or shutil.which("redis-server") or shutil.which("valkey-server")
    if program is None:
        raise SystemExit("install redis-server or valkey-server, or name the program with --redis")
    (port,) = free_ports(1)
    # No snapshots: one would slow down whatever case it falls into.
    words = [program, "--port", str(port), "--bind", "127.0.0.1", "--dir", str(place), "--save", ""]
    if syncs:
        words += ["--appendonly", "yes", "--appendfsync", "always"]

    def is_ready() -> bool:
        with socket.socket() as link:
            return link.connect_ex(("127.0.0.1", port)) == 0

    with _process(words, place, is_ready, signal.SIGKILL) as pid:
        yield Server(f"redis://127.0.0.1:{port}/0", pid)


@contextmanager
def _postgres(place: Path) -> Iterator[Server]:
    finder = Path(__file__).resolve().parents[2] / "tools" / "get-postgres"
    programs = Path(subprocess.run([finder], check=True, stdout=subprocess.PIPE, text=True).stdout.strip())
    data = place / "postgresql"
    data.mkdir()
    account: dict[str, Any] = {}
    if os.geteuid() == 0:  # the server refuses to run as root
        nobody = pwd.getpwnam("nobody")
        place.chmod(0o755)
        os.chown(data, nobody.pw_uid, nobody.pw_gid)
        account = {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}
    words = ["-D", data, "-U", "compare", "-A", "trust", "-E", "UTF8", "--locale=C", "--no-sync"]
    if subprocess.run(
        [programs / "initdb", *words], cwd=data, stdout=subprocess.DEVNULL, **account
    ).returncode:
        raise SystemExit(f"initdb failed in {data}. As root, choose a --dir that other users can reach")
    (port,) = free_ports(1)
    address = ["-h", "127.0.0.1", "-p", str(port)]

    def is_ready() -> bool:
        return subprocess.run([programs / "pg_isready", "-q", *address]).returncode == 0

    words = [programs / "postgres", "-D", data, "-k", "", *address]
    with _process(words, place, is_ready, signal.SIGQUIT, **account) as pid:
        yield Server(f"postgresql://compare@127.0.0.1:{port}/postgres", pid)


@contextmanager
def _process(
    words: list[Any], place: Path, is_ready: Callable[[], bool], stop: signal.Signals, **account: Any
) -> Iterator[int]:
    log = place / "server.log"
    with (
        log.open("ab") as out,
        subprocess.Popen(words, cwd=place, stdout=out, stderr=out, **account) as process,
    ):
        try:
            deadline = time.monotonic() + START_S_MAX
            while not is_ready():
                if process.poll() is not None or time.monotonic() > deadline:
                    raise SystemExit(f"{words[0]} does not start. It said:\n{log.read_text()}")
                time.sleep(0.02)
            yield process.pid
        finally:
            process.send_signal(stop)
