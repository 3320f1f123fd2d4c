"""The servers that the cases of a series share. Each starts when a case first needs it."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
from contextlib import ExitStack
from pathlib import Path

import redis

from oncekeeper.node.cluster import first_use
from oncekeeper.node.cluster.directory import create
from tests.celery_differential.drawn.drawing import GREEN, PLACES, VERSIONS
from tests.support.cli_shop import command
from tests.support.places import ALONE
from tests.support.postgres import running_postgres
from tests.support.programs import ROOT, tool
from tests.support.redis_server import redis_server


def _cluster(folder: Path, *arguments: str) -> dict:
    """Runs `oncekeeper cluster` in a process of its own. In this one, other cases print meanwhile."""
    done = subprocess.run(
        command("cluster", *arguments, "--json"), cwd=folder, capture_output=True, text=True
    )
    assert done.returncode == 0, done
    return json.loads(done.stdout)


class Brokers(ExitStack):
    """Workers hear all commands of their broker. So the cases of one place must run one after the other."""

    def __init__(self, home: Path) -> None:
        super().__init__()
        self._home = home
        self._started: dict[tuple, object] = {}
        self._locks: dict[tuple, threading.Lock] = {}

    def sides_of(self, case: dict) -> dict[str, dict]:
        """Returns for each side the variables of its sender and of its workers, and its broker's database."""
        sides = {
            "redis": {
                "env": {"ONCE_TEST_BROKER": self._empty_redis(case, 0)},
                "worker_env": {},
                "database": "",
            },
            "ours": getattr(self, f"_in_{case['place']}")(case),
        }
        for number, side in enumerate(sides.values(), 1):
            is_sql = case["backend"] == "sql"
            backend = "db+sqlite:///results.db?timeout=60" if is_sql else self._empty_redis(case, number)
            side["env"] = {"ONCE_TEST_BROKER": "oncekeeper://", "ONCE_TEST_BACKEND": backend} | side["env"]
        return sides

    def forks(self, version: str, pool: str = "") -> str:
        """Returns the socket that starts programs with this Celery, patched as the pool needs it."""
        return self._once(self._start_forks, version, pool if pool in GREEN else "prefork")

    def _once(self, start, *arguments):
        key = (start.__name__, *arguments)
        with self._locks.setdefault(key, threading.Lock()):
            if key not in self._started:
                self._started[key] = start(*arguments)
            return self._started[key]

    def _empty_redis(self, case: dict, number: int) -> str:
        url = f"redis://127.0.0.1:{self._once(self._start_redis)}/{3 * PLACES.index(case['place']) + number}"
        with redis.Redis.from_url(url) as client:
            client.flushdb()
        return url

    def _in_folder(self, case: dict) -> dict:
        return {
            "env": {"ONCEKEEPER_CLUSTER": self._once(self._start_folder)},
            "worker_env": {},
            "database": "",
        }

    def _in_nodes(self, case: dict) -> dict:
        roles = self._once(self._start_nodes)
        return {"env": roles["operate"], "worker_env": roles["worker"], "database": ""}

    def _in_postgresql(self, case: dict) -> dict:
        url = f"postgresql://postgres@127.0.0.1:{self._once(self._start_postgres)}/postgres"
        return {
            "env": {"ONCEKEEPER_CLUSTER": f"{url}?schema=case{case['seed']}"},
            "worker_env": {},
            "database": url,
        }

    def _start_redis(self) -> int:
        return self.enter_context(redis_server())

    def _start_postgres(self) -> int:
        return self.enter_context(running_postgres())

    def _start_folder(self) -> str:
        """Its node stays between the cases, as it does while any other worker runs."""
        first_use.make(folder := self._home / "folder")
        self._keep("oncekeeper.node.companion.local_nodes", str(folder))
        return str(folder)

    def _start_nodes(self) -> dict[str, dict[str, str]]:
        (home := self._home / "nodes").mkdir()
        settings = {"coordinate_only": True}
        create(home / "oncekeeper-data", nodes=3, app="", app_dir=home, settings=ALONE, log_settings=settings)
        self.callback(_cluster, home, "down", "--timeout", "5")
        _cluster(home, "up", "--detach")
        return {role: _cluster(home, "env", "--role", role) for role in ("operate", "worker")}

    def _start_forks(self, version: str, pool: str) -> str:
        libraries = [version] * (version != VERSIONS[-1]) + ["eventlet"] * (pool == "eventlet")
        path = os.pathsep.join([*(tool("get-celery", each) for each in libraries), str(ROOT)])
        socket = str(self._home / f"{version}-{pool}")
        server = self._keep(
            "tests.celery_differential.drawn.forks",
            socket,
            pool,
            env=os.environ | {"PYTHONPATH": path, "PYTHONWARNINGS": "ignore"},
            stdout=subprocess.PIPE,
        )
        said = server.stdout.readline().decode()
        assert said.startswith(f"{version}."), f"it has not imported Celery {version}: {said!r}"
        return socket

    def _keep(self, *words: str, **how) -> subprocess.Popen[bytes]:
        """Starts a module that ends with its input."""
        return self.enter_context(
            subprocess.Popen([sys.executable, "-m", *words], stdin=subprocess.PIPE, **how)
        )
