"""A Django project in a folder. Django's settings are global, so tests run it in processes of its own."""

from __future__ import annotations

import json
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import psycopg

from oncekeeper.chaos.harness.waiting import eventually
from tests.support.cli_shop import oncekeeper
from tests.support.programs import run_program

SITE = Path(__file__).with_name("django_site")


def sqlite_in(folder: Path, name: str = "db.sqlite3") -> dict[str, Any]:
    return {"ENGINE": "django.db.backends.sqlite3", "NAME": str(folder / name)}


def new_postgres(port: int, name: str, **more: Any) -> dict[str, Any]:
    """Makes an empty database on a server of tests/support/postgres.py, and returns Django's settings for it."""
    with psycopg.connect(f"postgresql://postgres@127.0.0.1:{port}/postgres", autocommit=True) as admin:
        admin.execute(f"DROP DATABASE IF EXISTS {name} WITH (FORCE)")
        admin.execute(f"CREATE DATABASE {name}")
    place = {"NAME": name, "USER": "postgres", "HOST": "127.0.0.1", "PORT": port}
    return {"ENGINE": "django.db.backends.postgresql", **place, **more}


class DjangoProject:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.database = sqlite_in(folder)
        self.environment = {
            name: value for name, value in os.environ.items() if name != "DJANGO_SETTINGS_MODULE"
        }

    @classmethod
    def of_site(cls, folder: Path, database: dict[str, Any] | None = None, **settings: Any) -> DjangoProject:
        """Copies the project in tests/support/django_site."""
        shutil.copytree(SITE, folder, dirs_exist_ok=True)
        project = cls(folder)
        project.database = database or project.database
        project.set(**{"DATABASES": {"default": project.database}, **settings})
        return project

    def set(self, **settings: Any) -> None:
        self.append(
            "mysite/settings.py", "".join(f"{name} = {value!r}\n" for name, value in settings.items())
        )

    def append(self, name: str, text: str) -> None:
        with (self.folder / name).open("a") as file:
            file.write(text)

    def python(self, *arguments: str, expect: int = 0, **variables: str) -> str:
        """Returns what the program printed. If it must fail, also its errors."""
        ran = run_program(
            [sys.executable, *arguments], cwd=self.folder, env=self.environment | variables, expect=expect
        )
        return ran.stdout.strip() + (ran.stderr if expect else "")

    def manage(self, *arguments: str, expect: int = 0, **variables: str) -> str:
        return self.python("manage.py", *arguments, expect=expect, **variables)

    def script(self, text: str, **variables: str) -> str:
        """Runs Python code after Django has started."""
        start = "import django; django.setup()\n"
        return self.python("-c", start + text, DJANGO_SETTINGS_MODULE="mysite.settings", **variables)

    def status(self) -> Any:
        return json.loads(self.manage("oncekeeper", "status", "--json"))["tasks"]

    def query(self, statement: str) -> list[Any]:
        given = self.database
        if "PORT" not in given:
            with closing(sqlite3.connect(given["NAME"], timeout=60, isolation_level=None)) as file:
                return file.execute(statement).fetchall()
        url = f"postgresql://postgres@127.0.0.1:{given['PORT']}/{given['NAME']}"
        with psycopg.connect(url, autocommit=True) as server:
            found = server.execute(statement)
            return found.fetchall() if found.description else []

    @contextmanager
    def nodes(self, count: int = 1, is_remote: bool = False) -> Iterator[None]:
        """``is_remote``: the nodes have no application, and one remote worker runs it."""
        try:
            options = ["--coordinate-only"] * is_remote
            self.manage("oncekeeper", "cluster", "up", "--detach", "--nodes", str(count), *options)
            with ExitStack() as stack:
                if is_remote:
                    stack.enter_context(dev(self, "manage.py", "oncekeeper", "worker", "--cpu-workers", "1"))
                    log = self.folder / "dev.log"
                    eventually("the worker is connected", lambda: "is connected to node" in log.read_text())
                yield
        finally:
            if (self.folder / "oncekeeper-data").exists():
                oncekeeper(self.folder, "cluster", "down", "--timeout", "5")


@contextmanager
def dev(project: DjangoProject, *command: str, **variables: str) -> Iterator[None]:
    """Runs `dev` or `worker` during the block. Its output is in dev.log."""
    with (project.folder / "dev.log").open("w") as log:
        process = subprocess.Popen(
            [sys.executable, *command],
            cwd=project.folder,
            env=project.environment | variables,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        )
    try:
        yield
    finally:
        process.send_signal(signal.SIGINT)
        assert process.wait(120) == 0, (project.folder / "dev.log").read_text()
