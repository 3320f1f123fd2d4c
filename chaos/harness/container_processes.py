"""Runs ``oncekeeper run`` as a platform would, for benchmarks, fault scenarios and tests.

A container is a tree of processes that gets the database's URL and an empty temporary folder. It is paused and
killed as a whole, and its folder ends with it. The kernel kills it when the thread that has started it ends.
"""

from __future__ import annotations

import re
import shutil
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Self

from oncekeeper.chaos.harness.node_processes import END_S_MAX
from oncekeeper.chaos.harness.process_trees import family, freeze, signal_all
from oncekeeper.chaos.harness.waiting import NotInTime, eventually
from oncekeeper.chaos.harness.worker_processes import child_command
from oncekeeper.connection.discovery import CLUSTER_VARIABLE
from oncekeeper.node.cluster.spawning import spawn

STOP_S = 10.0


class ContainerProcesses:
    """Each container has a name by which the caller means it, and logs to ``folder / NAME.log``. A name may be used
    again when its container has ended."""

    def __init__(
        self, url: str, app: str, app_dir: Path, folder: Path, environment: Mapping[str, str] = {}
    ) -> None:
        self.url = url
        self.app = app
        self.app_dir = app_dir
        self.folder = folder
        self.environment = dict(environment)
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self._logged_before: dict[str, int] = {}
        folder.mkdir(parents=True, exist_ok=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill(*self.processes)

    def start(
        self, name: str, *options: str, settings: Mapping[str, object] = {}, env: Mapping[str, str] = {}
    ) -> None:
        """``options`` go to ``oncekeeper run``, and ``settings`` become ONCEKEEPER_* variables."""
        variables = {f"ONCEKEEPER_{key.upper()}": str(value) for key, value in settings.items()}
        command = child_command("run", self.app, "--json", "--app-dir", str(self.app_dir), *options)
        self.start_command(name, command, {**variables, **env})

    def start_command(self, name: str, command: Sequence[str], env: Mapping[str, str] = {}) -> None:
        shutil.rmtree(disk := self.folder / f"{name}.tmp", ignore_errors=True)
        disk.mkdir()
        (log := self.folder / f"{name}.log").touch()
        self._logged_before[name] = log.stat().st_size
        own = {CLUSTER_VARIABLE: self.url, "TMPDIR": str(disk)}
        self.processes[name] = spawn(command, log, env={**own, **self.environment, **env})

    def log_text(self, name: str) -> str:
        """Returns what the last container of this name has logged."""
        return (
            (self.folder / f"{name}.log").read_bytes()[self._logged_before[name] :].decode(errors="replace")
        )

    def node_of(self, name: str) -> str:
        """Returns the name that the container has in the cluster; "" before it has logged anything."""
        if name not in self._logged_before:
            return ""
        with (self.folder / f"{name}.log").open("rb") as log:
            log.seek(self._logged_before[name])
            names = (re.search(rb'"node": "([\w-]+)"', line) for line in log)
            return next((found[1].decode() for found in names if found), "")

    def wait_up(self, *names: str, line: str = " opened, incarnation ") -> None:
        """Waits until these containers (by default all) have logged the line, by default that of their first
        session. Fails at once if one of them has ended."""

        def has_logged(name: str) -> bool:
            if (code := self.processes[name].poll()) is not None:
                raise NotInTime(f"{name} has exited with {code}: {self.log_text(name)[-3000:]}")
            return line in self.log_text(name)

        for name in names or tuple(self.processes):
            eventually(f"{name} logs {line!r}", partial(has_logged, name))

    def signal(self, name: str, number: int) -> None:
        """Sends the signal to every process of the container."""
        if (process := self.processes[name]).poll() is None:
            signal_all(freeze(process.pid) if number == signal.SIGSTOP else family(process.pid), number)

    def pause(self, name: str) -> None:
        self.signal(name, signal.SIGSTOP)

    def resume(self, name: str) -> None:
        self.signal(name, signal.SIGCONT)

    def kill(self, *names: str) -> list[int]:
        """Kills containers, so that none of their processes notices the end of another. Returns the exit codes."""
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for name in names:
                self.signal(name, number)
        return [self.ended(name) for name in names]

    def stop(self, *names: str, seconds: float = STOP_S) -> list[int]:
        """Sends SIGTERM to every process, as Heroku does, and SIGKILL after ``seconds``. Returns the exit codes."""
        until = time.monotonic() + seconds
        for name in names:
            self.signal(name, signal.SIGTERM)
        for name in names:
            with suppress(subprocess.TimeoutExpired):
                self.processes[name].wait(max(0.0, until - time.monotonic()))
        return self.kill(*names)

    def ended(self, name: str) -> int:
        """Waits for the end of a container, and returns its exit code. Raises TimeoutExpired."""
        code = self.processes[name].wait(END_S_MAX)
        del self.processes[name]
        shutil.rmtree(self.folder / f"{name}.tmp", ignore_errors=True)
        return code
