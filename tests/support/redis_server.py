"""A real Redis for one test, on a free port of this machine. It keeps nothing on the disk."""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.node.cluster.free_ports import free_ports

TOOLS = Path(__file__).resolve().parents[2] / "tools"


@contextmanager
def redis_server() -> Iterator[int]:
    """Yields its port."""
    program = subprocess.check_output([TOOLS / "get-redis"], text=True).strip()
    (port,) = free_ports(1)
    command = [program, "--bind", "127.0.0.1", "--port", str(port), "--save", "", "--appendonly", "no"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as server:
        try:
            eventually("Redis listens", lambda: _listens(port))
            yield port
        finally:
            server.kill()


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
