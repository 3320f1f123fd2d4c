"""Hosts of their own on one machine: network namespaces on a switch. It needs root.

The switch is a namespace too, so the hosts can have the addresses of the documentation, and reach nothing else. A
host that is unplugged runs on, and its packets vanish without a word.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from oncekeeper.node.cluster.spawning import child_environment

_FORWARD = """
import asyncio, sys

async def pump(reader, writer):
    try:
        while data := await reader.read(65536):
            writer.write(data)
    finally:
        writer.close()

async def serve(reader, writer):
    their_reader, their_writer = await asyncio.open_unix_connection(sys.argv[2])
    await asyncio.gather(pump(reader, their_writer), pump(their_reader, writer), return_exceptions=True)

async def main():
    server = await asyncio.start_server(serve, sys.argv[1], 5432)
    print("listening", flush=True)
    await server.serve_forever()

asyncio.run(main())
"""


class Hosts:
    """Host ``n`` has the address 10.0.0.n, and works in the folder ``host-n``. Its programs are those of the
    virtual environment ``host-n/env`` if there is one, and otherwise ours."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._names = folder / "etc-hosts"
        self._spaces: list[str] = []
        self._started: list[subprocess.Popen[str]] = []

    def __enter__(self) -> Hosts:
        self._make("switch")
        self._ip("switch", "link add br0 up type bridge")
        return self

    def __exit__(self, *_: object) -> None:
        for space in self._spaces:
            while pids := subprocess.check_output(["ip", "netns", "pids", space]).split():
                for pid in pids:
                    with suppress(ProcessLookupError):
                        os.kill(int(pid), signal.SIGKILL)
            subprocess.run(["ip", "netns", "delete", space], check=True)
        for process in self._started:
            process.communicate()

    def add(self, number: int) -> Path:
        self._make(number)
        self._ip("switch", f"link add v{number} type veth peer name eth0 netns {self.space(number)}")
        self._ip("switch", f"link set v{number} master br0 up")
        for change in (f"addr add 10.0.0.{number}/24 dev eth0", "link set eth0 up", "link set lo up"):
            self._ip(number, change)
        self.folder(number).mkdir()
        return self.folder(number)

    def add_database(self, number: int, socket: str) -> None:
        """Adds a host whose port 5432 leads to this socket of a server."""
        self.add(number)
        process = self.start(number, "python", "-c", _FORWARD, f"10.0.0.{number}", socket)
        assert process.stdout is not None
        assert process.stdout.readline() == "listening\n"

    def name(self, name: str, address: str) -> None:
        """Lets programs that start from now on resolve this name."""
        known = self._names.read_text() if self._names.exists() else "127.0.0.1 localhost\n"
        self._names.write_text(f"{known}{address} {name}\n")

    def folder(self, number: int) -> Path:
        return self._folder / f"host-{number}"

    def plug(self, number: int, *, is_in: bool) -> None:
        self._ip("switch", f"link set v{number} {'master br0' if is_in else 'nomaster'}")

    def start(self, number: int, *command: str) -> subprocess.Popen[str]:
        environment = child_environment()
        programs = Path(sys.executable).parent
        if (own := self.folder(number) / "env" / "bin").exists():
            programs = own
            environment.pop("PYTHONPATH", None)
        if self._names.exists():  # in a mount namespace of its own, so the machine's file stays as it is
            bind = 'mount --bind "$0" /etc/hosts && exec "$@"'
            command = ("unshare", "--mount", "sh", "-c", bind, str(self._names), *command)
        process = subprocess.Popen(
            ["ip", "netns", "exec", self.space(number), *command],
            cwd=self.folder(number),
            env=environment | {"PATH": f"{programs}:{os.environ['PATH']}", "PYTHONUNBUFFERED": "1"},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self._started.append(process)
        return process

    def run(self, number: int, *command: str, expect: int = 0) -> str:
        process = self.start(number, *command)
        said, _ = process.communicate(timeout=180)
        self._started.remove(process)
        assert process.returncode == expect, f"{' '.join(command)}: {said}"
        return said

    def space(self, host: int | str) -> str:
        return f"oncekeeper-{os.getpid()}-{id(self):x}-{host}"

    def _make(self, host: int | str) -> None:
        subprocess.run(["ip", "netns", "add", self.space(host)], check=True)
        self._spaces.append(self.space(host))

    def _ip(self, host: int | str, arguments: str) -> None:
        subprocess.run(["ip", "-n", self.space(host), *arguments.split()], check=True)
