"""Runs `celery worker` for the application of celery_tasks.py."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from celery import chord

from oncekeeper.chaos.harness.waiting import WAIT_S, eventually
from oncekeeper.node.cluster.directory import create
from oncekeeper.node.cluster.first_use import open_log
from oncekeeper.node.cluster.locks import is_held
from tests.support.celery_tasks import HOME, Shop
from tests.support.places import place_settings
from tests.support.programs import ROOT, children


class OwnWorker:
    def __init__(self, home: Path, name: str, options: tuple[str, ...], env: Mapping[str, str]) -> None:
        self.name = f"{name}@test"
        self.log = home / f"{name}.log"
        command = [sys.executable, "-m", "celery", "-A", "tests.support.celery_tasks", "worker", "-l", "info"]
        with self.log.open("w") as out:
            self.process = subprocess.Popen(
                [*command, "-n", self.name, "-c", "2", "--without-mingle", *options],
                cwd=ROOT,
                env={**os.environ, HOME: str(home), **env},
                stdout=out,
                stderr=out,
                start_new_session=True,
            )

    def ready(self) -> OwnWorker:
        eventually(
            "it is ready", lambda: " ready." in self.log.read_text() or self.process.poll() is not None
        )
        assert self.process.poll() is None, self.log.read_text()
        self.reaper = children(self.process.pid)[0]
        (self.companion,) = children(self.reaper)
        return self

    def end(self, number: int = signal.SIGTERM) -> int:
        self.process.send_signal(number)
        return self.process.wait(WAIT_S)


class OwnShop(Shop):
    def __init__(self, home: Path) -> None:
        super().__init__(home)
        self.workers: list[OwnWorker] = []
        self.data = home / "oncekeeper-data"

    def start(self, *options: str, **env: str) -> OwnWorker:
        self.workers.append(OwnWorker(self.home, f"w{len(self.workers) + 1}", options, env))
        return self.workers[-1]

    def in_state(self, state: str) -> dict[str, str]:
        """Returns the ids of such tasks, by their ids in Celery."""
        rows = (self.client.handle(row["id"]).info() for row in self.client.tasks(state))
        return {(row.arguments or {}).get("id", ""): row.id for row in rows}


@contextmanager
def own_shop(
    home: Path,
    node: Mapping[str, object] | None = None,
    log: Mapping[str, object] | None = None,
    **settings: Any,
) -> Iterator[OwnShop]:
    """``node``: settings of the cluster's node. Without them, the first sender or worker makes the cluster."""
    (home / "effects").touch()
    (home / "results").mkdir()
    usual = {
        "broker_url": f"oncekeeper://{home}/oncekeeper-data",
        "result_backend": f"tests.support.celery_tasks:CountingFiles+file://{home}/results",
        "worker_proc_alive_timeout": WAIT_S,
    }
    (home / "settings.json").write_text(json.dumps(usual | settings))
    shop = OwnShop(home)
    if node is not None:
        open_log(create(shop.data, nodes=1, app_dir=home, settings=node, **place_settings("", True, log)))
    try:
        yield shop
    finally:
        for worker in shop.workers:
            if worker.process.poll() is None:
                with suppress(ProcessLookupError):
                    os.killpg(worker.process.pid, signal.SIGKILL)
                worker.process.wait()
            print(worker.log.read_text()[-6000:])
        locks = shop.data / "for-workers.lock", shop.data / "nodes/n1/node.lock"
        eventually("the cluster has stopped", lambda: not any(map(is_held, locks)))
        shop.app.close()


def a_canvas_survives_kills(home: Path, log: Mapping[str, object]) -> None:
    """What must hold on every log. First a process of the pool is killed, and then the whole worker."""
    with own_shop(home, {}, log) as shop:
        shop.set("trap after first")
        members = [shop.checked.si(name="member"), shop.delegate.si("slow")]
        result = (shop.checked.s(name="first") | chord(members, shop.held.si(name="last"))).delay()
        worker = shop.start().ready()
        eventually("the chord runs", lambda: shop.effects("slow-began"))
        os.killpg(worker.process.pid, signal.SIGKILL)
        worker = shop.start().ready()
        eventually("its member runs again", lambda: len(shop.effects("slow-began")) == 2)
        shop.set("go slow")
        overdue = shop.transfer.apply_async(("overdue", "hangs", None), time_limit=2)
        eventually("both have ended", lambda: result.ready() and overdue.ready())
        shop.command("wait", "--idle", "--timeout", "60")
        assert (worker.end(), result.state, overdue.state) == (0, "SUCCESS", "FAILURE")
        assert [len(shop.effects(each)) for each in ("first", "member", "slow", "last", "overdue")] == [1] * 5
