"""Runs Celery's own commands beside real nodes."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from celery import Celery

from oncekeeper.celery.clients import client_of
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.connection.discovery import role_token
from tests.support.programs import ROOT, run_program
from tests.support.real_cluster import RealCluster
from tests.support.recorder import lines

APP = "tests.support.celery_watched:app"
START_S = 120


class Programs(ExitStack):
    """Ends what it has started."""

    def __init__(
        self, folder: Path, env: dict[str, str], python: str = sys.executable, app: str = APP
    ) -> None:
        super().__init__()
        self.folder = folder
        self.env = os.environ | env
        self._celery = [python, "-m", "celery", "-A", app]

    def run(self, *words: str, expect: int = 0, **env: str) -> str:
        ran = run_program(
            [*self._celery, *words], expect, cwd=self.folder, env=self.env | env, timeout=START_S
        )
        return ran.stdout + ran.stderr

    def start(self, name: str, *words: str, **env: str) -> subprocess.Popen[bytes]:
        with (self.folder / f"{name}.log").open("wb") as log:
            how: dict[str, Any] = {"stdout": log, "stderr": log, "start_new_session": True}
            process = subprocess.Popen([*self._celery, *words], cwd=self.folder, env=self.env | env, **how)
        self.callback(kill, process)
        return process

    def worker(self, name: str, *options: str, **env: str) -> subprocess.Popen[bytes]:
        process = self.start(name, "worker", "-n", f"{name}@host", "-c", "1", "-l", "INFO", *options, **env)
        eventually(
            f"{name} is ready", lambda: process.poll() is not None or " ready." in self.log(name), START_S
        )
        assert process.poll() is None, self.log(name)
        return process

    def log(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text()


def kill(process: subprocess.Popen[bytes]) -> None:
    if process.returncode is None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


class Watched(Programs):
    """The application celery_watched.py. ``app`` sends and asks from the test's own process."""

    def __init__(self, folder: Path, cluster: RealCluster, env: dict[str, str]) -> None:
        self.cluster = cluster
        data = str(cluster.cluster.dir)
        own = {"ONCE_TEST_HOME": str(cluster.home), "PYTHONPATH": str(ROOT), "ONCEKEEPER_CLUSTER": data}
        super().__init__(folder, own | env)
        self.app = self.enter_context(Celery(broker=f"oncekeeper://{data}", set_as_current=False))
        self.client = self.enter_context(client_of(self.app.conf.broker_url))

    def role(self, role: str) -> dict[str, str]:
        """Returns the variables of a program on another machine."""
        found = self.client.cluster
        token = role_token(found.token, role)
        return {
            "ONCEKEEPER_CLUSTER": ",".join(found.urls),
            "ONCEKEEPER_TOKEN": token,
            "ONCEKEEPER_CA": found.ca,
        }

    def notes(self, file: str = "notes") -> list[str]:
        return lines(self.cluster.home / file)


@contextmanager
def watched(folder: Path, nodes: int = 1, is_hosted: bool = False, **env: str) -> Iterator[Watched]:
    with closing(
        RealCluster(folder, nodes=nodes, app=APP, env=env, coordinate_only=not is_hosted)
    ) as cluster:
        cluster.up()
        with Watched(folder, cluster, env) as programs:
            yield programs
