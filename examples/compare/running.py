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
from functools import cached_property
from pathlib import Path

from servers import POSTGRES, REDIS, Server, running_server
from tasks import RECORD

from oncekeeper.chaos.bench.live.traffic import LiveTraffic
from oncekeeper.chaos.harness.process_trees import family

HERE = Path(__file__).resolve().parent
OURS = "oncekeeper"
CELERY_ON_OURS = "oncekeeper-celery"
"""Celery's tasks, unchanged, on Oncekeeper's nodes."""
CELERYS_WORKER = "oncekeeper-celery-worker"
"""Celery's own worker, with Oncekeeper as its broker. It starts a cluster of one node."""
CONTAINER = "oncekeeper-container"
"""One `oncekeeper run`, with nothing but PostgreSQL."""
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

    @property
    def module(self) -> str:
        if self.system == CONTAINER:
            return "with_container"
        return "with_celery" if self.system in (CELERY_ON_OURS, CELERYS_WORKER) else f"with_{self.system}"


class Run:
    """One system that runs one workload."""

    def __init__(self, setup: Setup, home: Path, peers: Path, server: Server) -> None:
        self.setup = setup
        self.is_ours = setup.system in (OURS, CELERY_ON_OURS)
        self._peers = peers = Path(sys.prefix) if setup.system in (CELERYS_WORKER, CONTAINER) else peers
        self._python = sys.executable if self.is_ours else peers / "bin" / "python"
        self._server = server
        self._home = Path(tempfile.mkdtemp(prefix=f"{setup.system}-", dir=home))
        self.cluster = self._home / "cluster"
        self._effects = self._home / "effects"
        self._effects.touch()
        self._processes: list[subprocess.Popen[bytes]] = []
        self._variables = {
            **os.environ,
            **setup.variables,
            "COMPARE_DIR": str(self._home),
            "COMPARE_SERVER": server.url,
            "ONCEKEEPER_CLUSTER": server.url if setup.system == CONTAINER else str(self.cluster),
            "PYTHONPATH": str(HERE),
        }
        if setup.system in (CELERY_ON_OURS, CELERYS_WORKER):
            self._variables["CELERY_BROKER_URL"] = "oncekeeper://"

    def start(self) -> None:
        if self.is_ours:
            up = ["cluster", "up", "--app", f"{self.setup.module}:app", "--app-dir", str(HERE), "--detach"]
            log = ["--log", self._server.url] if self.setup.server == POSTGRES else []
            self.oncekeeper(*up, *log, "--dir", str(self.cluster))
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
            self._python,
            self.setup.module,
            self._variables,
            self._effects,
            self._living_pids,
        )

    def _living_pids(self) -> list[int]:
        if self.is_ours:
            return self._node_pids
        if any(process.poll() is not None for process in self._processes):
            said = (self._home / "workers.log").read_text()[-2000:]
            raise SystemExit(f"a worker of {self.setup.name} has ended. It said:\n{said}")
        return [each.pid for each in (self._server, *self._processes) if each.pid]

    @cached_property
    def _node_pids(self) -> list[int]:
        return [node.get("pid") for node in json.loads(self.oncekeeper("nodes", "--json"))["nodes"]]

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
            pids = [node["pid"] for node in nodes if node.get("pid")]  # one may still be starting
            os.kill(pids[turn % len(pids)], signal.SIGKILL)  # the supervisor starts it again
        else:
            self._kill_workers()
            self.start()

    def kill_process(self, pid: int) -> None:
        """Kills one process that runs tasks, if it is still one of this system's."""
        vars(self).pop("_node_pids", None)
        if pid in family(*filter(None, self._living_pids())):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def _kill_workers(self) -> None:
        for process in self._processes:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        self._processes.clear()

    def close(self) -> None:
        self._kill_workers()
        if self.cluster.exists():
            self.oncekeeper("cluster", "down", "--timeout", "1", "--dir", str(self.cluster), check=False)

    def submit(self, *words: object) -> float:
        """Submits tasks (tasks.py), and returns how many seconds that took."""
        command = [self._python, f"{self.setup.module}.py", *map(str, words)]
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
def prepared(setup: Setup, place: Path, peers: Path, redis: str | None, away_ms: int = 0) -> Iterator[Run]:
    """Starts the system's server, and in the end stops it and the workers. ``redis`` is that server's program."""
    with running_server(setup.server, place, redis, away_ms) as server:
        run = Run(setup, place, peers, server)
        try:
            yield run
        finally:
            run.close()
