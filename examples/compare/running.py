"""Starts, kills and stops the workers of one system."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from servers import REDIS, Server, running_server
from tasks import RECORD

from oncekeeper.chaos.bench.live.traffic import LiveTraffic

HERE = Path(__file__).resolve().parent
OURS = "oncekeeper"
STALL_S = 20.0
"""How long the comparison waits for a task that does not start."""


@dataclass(frozen=True)
class Setup:
    """How a system runs in a workload."""

    system: str
    workers: tuple[str, ...] = ()  # one command line each
    variables: dict[str, str] = field(default_factory=dict)
    note: str = ""
    server: str = REDIS

    @property
    def name(self) -> str:
        return f"{self.system}, {self.note}" if self.note else self.system


class Run:
    """One system that runs one workload."""

    def __init__(self, setup: Setup, home: Path, peers: Path, server: Server) -> None:
        self.setup = setup
        self.is_ours = setup.system == OURS
        self._peers = peers
        self._server = server
        self._home = Path(tempfile.mkdtemp(prefix=f"{setup.system}-", dir=home))
        self._effects = self._home / "effects"
        self._effects.touch()
        self._processes: list[subprocess.Popen[bytes]] = []
        self._variables = {
            **os.environ,
            **setup.variables,
            "COMPARE_DIR": str(self._home),
            "COMPARE_SERVER": server.url,
            "ONCEKEEPER_CLUSTER": str(self._home / "cluster"),
            "PYTHONPATH": str(HERE),
        }

    def start(self) -> None:
        if self.is_ours:
            up = ["cluster", "up", "--app", "with_oncekeeper:app", "--app-dir", str(HERE), "--detach"]
            self.oncekeeper(*up, "--dir", str(self._home / "cluster"))
            return
        for command in self.setup.workers:
            program, *arguments = command.split()
            with open(self._home / "workers.log", "ab") as log:
                self._processes.append(
                    subprocess.Popen(
                        [self._peers / "bin" / program, *arguments],
                        cwd=HERE,
                        env=self._variables,
                        stdout=log,
                        stderr=log,
                        start_new_session=True,
                    )
                )

    def live_traffic(self) -> LiveTraffic:
        """Returns the driver of `oncekeeper bench`, set to submit to this system."""
        return LiveTraffic(
            self._peers / "bin" / "python",
            f"with_{self.setup.system}",
            self._variables,
            self._effects,
            self._living_pids,
        )

    def _living_pids(self) -> list[int]:
        if any(process.poll() is not None for process in self._processes):
            said = (self._home / "workers.log").read_text()[-2000:]
            raise SystemExit(f"a worker of {self.setup.name} has ended. It said:\n{said}")
        return [self._server.pid, *(process.pid for process in self._processes)]

    def oncekeeper(self, *arguments: str, check: bool = True) -> str:
        program = Path(sys.executable).with_name("oncekeeper")
        return subprocess.run(
            [program, *arguments],
            cwd=HERE,
            env=self._variables,
            check=check,
            stdout=subprocess.PIPE,
            stderr=None if check else subprocess.DEVNULL,
            text=True,
        ).stdout

    def kill(self, turn: int) -> None:
        """Kills the worker program with its processes, or one of our nodes, and starts it again."""
        if self.is_ours:
            nodes = json.loads(self.oncekeeper("nodes", "--json"))["nodes"]
            os.kill(nodes[turn % len(nodes)]["pid"], signal.SIGKILL)  # the supervisor starts it again
        else:
            self._kill_workers()
            self.start()

    def _kill_workers(self) -> None:
        for process in self._processes:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        self._processes.clear()

    def close(self) -> None:
        if self.is_ours:
            self.oncekeeper(
                "cluster", "down", "--timeout", "1", "--dir", str(self._home / "cluster"), check=False
            )
        else:
            self._kill_workers()

    def submit(self, *words: object) -> float:
        """Submits tasks (tasks.py), and returns how many seconds that took."""
        python = sys.executable if self.is_ours else self._peers / "bin" / "python"
        command = [python, f"with_{self.setup.system}.py", *map(str, words)]
        done = subprocess.run(command, cwd=HERE, env=self._variables, check=True, stdout=subprocess.PIPE)
        return float(done.stdout)

    def effects(self) -> list[tuple[int, int, int]]:
        return list(RECORD.iter_unpack(self._effects.read_bytes()))

    def until(self, count: int, stall_s: float = STALL_S) -> int:
        """Waits until there are so many effects, or none has been added for ``stall_s``. Returns their number."""
        found, moved = -1, time.monotonic()
        while found < count and time.monotonic() - moved < stall_s:
            now = self._effects.stat().st_size // RECORD.size
            if now != found:
                found, moved = now, time.monotonic()
            time.sleep(0.05)
        return found

    def until_each(self, count: int) -> None:
        """Like ``until``, but a task that ran twice counts once. Otherwise the last ones would seem lost."""
        while True:
            numbers = [number for number, _, _ in self.effects()]
            wanted = count + len(numbers) - len(set(numbers))
            if len(numbers) >= wanted or self.until(wanted) < wanted:
                return


@contextmanager
def prepared(setup: Setup, place: Path, peers: Path, redis: str | None) -> Iterator[Run]:
    """Starts the system's server, and in the end stops it and the workers. ``redis`` is that server's program."""
    with running_server(setup.server, place, redis) as server:
        run = Run(setup, place, peers, server)
        try:
            yield run
        finally:
            run.close()
