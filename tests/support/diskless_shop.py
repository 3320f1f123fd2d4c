"""A small application in containers without disks. Each task writes its effect into a file."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from oncekeeper import Client
from oncekeeper.chaos.harness.container_processes import ContainerProcesses
from oncekeeper.chaos.harness.waiting import eventually
from tests.support.cli_shop import ask_nodes
from tests.support.programs import run_program

PASSWORD = "hush-hush"
TASKS = """
import time
from pathlib import Path
from oncekeeper import App, InDoubt

app, home = App("shop", time_limit="5m"), Path(__file__).parent

@app.task()
def note(text: str) -> str:
    with open(home / "effects", "a") as file:
        file.write(text + "\\n")
    return text

@app.task(queue="mail")
def mail(text: str) -> None:
    note(text)

@app.task()
def wait(text: str) -> None:
    note(text + "-began")
    while not (home / text).exists():
        time.sleep(0.02)
    note(text)

@app.task()
def doubt(text: str) -> None:
    note(text)
    raise InDoubt("who knows")
"""


class DisklessShop(ContainerProcesses):
    client: Client

    def submit(self, handler: str, text: str, **options: Any) -> Any:
        queue = "mail" if handler == "mail" else "default"
        return self.client.submit(f"shop.{handler}", {"text": text}, queue=queue, **options)

    def effects(self) -> list[str]:
        return sorted((self.app_dir / "effects").read_text().split())

    def wait_for(self, *effects: str) -> None:
        eventually(f"there are {effects}", lambda: set(effects) <= set(self.effects()))

    def command(self, *words: str, expect: int = 0, **env: str) -> Any:
        command = [sys.executable, "-m", "oncekeeper", *words, "--json"]
        ran = run_program(
            command, expect, cwd=self.app_dir, env={**os.environ, "ONCEKEEPER_CLUSTER": self.url, **env}
        )
        assert PASSWORD not in ran.stdout + ran.stderr
        if words[0] == "run" and not ran.stdout:  # a container's errors are in its log
            return {"error": "\n".join(json.loads(line)["message"] for line in ran.stderr.splitlines())}
        return json.loads(ran.stdout) if ran.stdout else {"error": ran.stderr}

    def ask(self, *words: str, expect: int = 0) -> Any:
        """Like ``command``, but in this process, which saves a second. It is for commands that only read."""
        code, out, error = ask_nodes(*words, folder=self.app_dir, ONCEKEEPER_CLUSTER=self.url)
        assert code == expect, f"{words}: {code}\n{out}\n{error}"
        assert PASSWORD not in out + error
        return json.loads(out)


@contextmanager
def diskless_shop(home: Path, port: int) -> Iterator[DisklessShop]:
    (home / "tasks.py").write_text(TASKS)
    (home / "effects").touch()
    url = f"postgres://postgres:{PASSWORD}@127.0.0.1:{port}/postgres"
    with DisklessShop(url, "tasks", home, home / "containers") as shop, closing(Client(url)) as shop.client:
        yield shop
    assert not any(PASSWORD in log.read_text() for log in shop.folder.glob("*.log"))
