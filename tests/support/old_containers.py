"""Lets the containers of a release fill their tables: ``python -m tests.support.old_containers COMMIT``. Also puts
those into the server of a test, and lets today's containers go on with them.

The archive in tests/data is made once for each release, and never changed. It has the application, its effects, the
database (``postgresql.sql``), and ``told.json``: what the release said before it stopped."""

from __future__ import annotations

import json
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path

import psycopg
import pytest

from oncekeeper.chaos.harness.container_processes import ContainerProcesses
from oncekeeper.chaos.harness.waiting import eventually
from tests.support import old_rules, old_runs, old_services
from tests.support.cli_shop import oncekeeper
from tests.support.old_data import set_clock
from tests.support.old_services import archive, dump, until_same, url_of
from tests.support.postgres import running_postgres
from tests.support.releases import Installation, build_wheel

APP = (
    old_services.APP
    + old_runs.APP
    + """

@app.task(queue="paused")
def unused() -> None:
    '''A container serves only queues that the application names.'''
"""
)
EARLY_SNAPSHOTS = "import oncekeeper.raft.stored.snapshots as s; s.ROW_BYTES = 2\n"
"""Python runs this line at each start, so that a few tasks are enough for a snapshot."""


def write(shop: Installation, url: str) -> None:
    (shop.project / "shop.py").write_text(APP)
    shop.environment |= old_runs.SETTINGS | {"ONCEKEEPER_CLUSTER": url, "SHOP_DATABASE": url}
    shop.says("database", "migrate")
    (shop.site / "early_snapshots.pth").write_text(EARLY_SNAPSHOTS)
    command = [shop.python.with_name("oncekeeper"), "run", "shop:app"]
    with old_rules.running(command, shop.project, shop.environment, signal.SIGTERM):
        shop.run(shop.python, "-c", "import shop; shop.unused.submit().result(60)")  # it is up
        shop.says("queue", "pause", "paused")
        tasks = json.loads(shop.run(shop.python, "-c", old_services.SUBMIT))
        shop.says("task", "cancel", tasks["cancelled"])
        eventually("one is dead", lambda: shop.ask("status")["tasks"]["dead"] == 1)
        tasks["suspect"] = shop.run(shop.python, "-c", "import shop; print(shop.crash.submit().id)").strip()
        eventually("one is in doubt", lambda: shop.ask("status")["tasks"]["suspect"] == 1)
        told = {"runs": old_runs.write(shop)}
        told["tasks"] = {name: shop.ask("task", "show", each) for name, each in tasks.items()}
    shop.run(shop.python, "-c", old_services.WHILE_DOWN)
    (shop.project / "postgresql.sql").write_text(dump(url))
    (shop.project / "told.json").write_text(json.dumps(told | {"written_s": int(time.time())}, indent=1))
    shutil.rmtree(shop.project / "__pycache__", ignore_errors=True)


def put_into_postgres(folder: Path, release: str, port: int) -> str:
    """Unpacks the archive into the folder, and into the server's database. Returns the URL."""
    shutil.unpack_archive(archive(release, "containers"), folder)
    with psycopg.connect(url_of(port)) as connection:
        connection.execute((folder / "postgresql.sql").read_bytes())
    return url_of(port)


def go_on(folder: Path, url: str, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Starts a container, compares the tasks with what the release told, and lets all of them run. Returns the
    effects of both releases, sorted."""
    told = json.loads((folder / "told.json").read_text())
    tasks = told["tasks"]
    clock = set_clock(folder, monkeypatch, told["written_s"] + 60)
    for name, value in (old_runs.SETTINGS | {"ONCEKEEPER_CLUSTER": url, "SHOP_DATABASE": url}).items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(folder)
    oncekeeper(folder, "database", "accept")
    with ContainerProcesses(url, "shop:app", folder, folder / "containers") as containers:
        containers.start("today")
        containers.wait_up()
        for name, then in tasks.items():
            wanted = {field: then[field] for field in old_services.COMPARED if then.get(field) is not None}
            until_same(folder, then["id"], wanted, name)
        old_services.release_tasks(folder, tasks)
        old_runs.go_on(folder, told["runs"], clock, told["written_s"])
        oncekeeper(folder, "wait", "--idle", "--timeout", "60")
    return sorted((folder / "effects.txt").read_text().split())


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch, running_postgres() as server:
        installation = Installation(Path(scratch))
        installation.install(build_wheel(sys.argv[1], Path(scratch)))
        write(installation, url_of(server))
        name = str(archive(sys.argv[1], "containers")).removesuffix(".tar.xz")
        shutil.make_archive(name, "xztar", installation.project)
