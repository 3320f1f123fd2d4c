"""Lets a release write one of each thing that it stores: ``python -m tests.support.old_data COMMIT``.

The archive in tests/data is made once for each release, and never changed. It also has ``told.json``: what that
release answered to ``QUESTIONS`` before it stopped."""

from __future__ import annotations

import json
import shutil
import sys
import tempfile
import time
import zipfile
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.shim import Shim
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.node.cluster.free_ports import free_ports
from tests.support import old_rules, old_runs
from tests.support.programs import ROOT
from tests.support.releases import Installation, build_wheel

APP = """
import os
from pathlib import Path

from sqlalchemy import create_engine, text

from oncekeeper import App, checks

engine = create_engine("sqlite:///shop.db")
app = App("shop", outbox=engine)
CODE = "installed"


@app.task(on_doubt="hold", keep_result=True)
def send(to: str) -> str:
    with Path("sent.txt").open("a") as sent:
        print(to, file=sent)
    return f"sent to {to} by {CODE} code"


@app.task(on_doubt=checks.sql(engine))
def charge(order: int) -> None:
    with engine.begin() as transaction:
        transaction.execute(text("CREATE TABLE IF NOT EXISTS charges (number)"))
        transaction.execute(text("INSERT INTO charges VALUES (:order)"), {"order": order})


@app.task(on_doubt="hold", retries=0)
def fail() -> None:
    print("about to fail")
    raise ValueError("always")


@app.task(on_doubt="hold")
def crash() -> None:
    os._exit(1)
"""
APP += old_rules.APP + old_runs.APP
SUBMIT = """
import json, time
from shop import *
done = send.options(key="ann").submit("ann")
done.result(timeout=60)
for order in range(120):  # enough entries for a snapshot
    charge.submit(order).result(timeout=60)
paused = send.options(queue="paused").submit("bob")
tasks = {
    "executed": done,
    "paused": paused,
    "after": send.options(after=paused).submit("carl"),
    "delayed": send.options(delay="300d").submit("dora"),
    "cancelled": send.options(delay="300d").submit("nobody"),
    "dead": fail.submit(),
}
while tasks["dead"].status() != "dead":  # otherwise the crash could put it in doubt, too
    time.sleep(0.1)
tasks["suspect"] = crash.submit()
tasks["cancelled"].cancel()
print(json.dumps({name: str(handle.id) for name, handle in tasks.items()}))
"""
WHILE_DOWN = """
from shop import *
from oncekeeper.console.store import BulkJob, Note, Store, View
with engine.begin() as transaction:
    first = send.submit_in(transaction, "emil")
    send.options(after=first).submit_in(transaction, "fay")
    in_turn.submit_in(transaction, "outbox")
store = Store(Path("oncekeeper-data/console.db"))
store.put_view(View("mine", "state:dead", "ann"))
store.put_note("cause", Note("known", "ann", 7))
store.add_job(BulkJob(act="retry", line="state:dead", find={"state": "dead"}, by="ann", made_ms=7))
store.close()
"""
QUESTIONS = ("status", "schedule list", "queue list", "access list", "deploy --list")
OF_THE_MOMENT = {"due_in_ms", "oldest_ms_ago", "since_ms_ago", "running", "waiting", "waited_ms", "summary"}
"""Fields of answers that are measured or say how long ago something was, and are not stored."""


def write(shop: Installation) -> None:
    (shop.project / "shop.py").write_text(APP)
    with zipfile.ZipFile(shop.project / "shop-2.0-py3-none-any.whl", "w") as wheel:
        wheel.writestr("shop.py", APP.replace('"installed"', '"deployed"'))
        wheel.writestr("shop-2.0.dist-info/METADATA", "Metadata-Version: 2.1\nName: shop\nVersion: 2.0\n")
        wheel.writestr(
            "shop-2.0.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
        )
    shop.says("keys", "new", "task.keys")
    (public,) = (word for word in shop.says("certs", "deployer").split() if word.endswith("="))
    shop.environment |= {"ONCEKEEPER_JOURNAL_ENTRIES_MAX": "200", "ONCEKEEPER_DEPLOY_KEYS": public}
    shop.environment |= old_runs.SETTINGS
    shop.environment["SHOP_KEYS"] = (shop.project / "task.keys").read_text()  # a path would not move
    # Without TLS, because certificates end.
    shop.says(*"cluster up --app shop:app --nodes 1 --detach --no-tls --keys env:SHOP_KEYS".split())  # noqa: SIM905
    try:
        shop.says("deploy", "shop-2.0-py3-none-any.whl", "--key", "deploy.key")
        shop.says("queue", "pause", "paused")
        shop.says("queue", "set", "paused", "--rate", "20/m")
        shop.says("access", "add", "ann", "--role", "view")
        shop.says("schedule", "put", "june", "--handler", "shop.fail", "--cron", "0 0 1 6 *")
        tasks = json.loads(shop.run(shop.python, "-c", SUBMIT))
        eventually(
            "both end", lambda: [shop.ask("status")["tasks"][each] for each in ("dead", "suspect")] == [1, 1]
        )
        told = {"rules": old_rules.write(shop), "runs": old_runs.write(shop)}
        told |= {question: shop.ask(*question.split()) for question in QUESTIONS}
        told |= {"tasks": {name: shop.ask("task", "show", each) for name, each in tasks.items()}}
        shop.says("backup", "create", "backup")
    finally:
        shop.says("cluster", "down")
    shop.run(shop.python, "-c", WHILE_DOWN)
    told |= {"written_s": int(time.time()), "deploy_keys": public}
    (shop.project / "told.json").write_text(json.dumps(told, indent=1))
    (shop.project / "deploy.key").unlink()
    shutil.rmtree(shop.project / "__pycache__", ignore_errors=True)


def differences(then: object, now: object, path: str = "") -> list[str]:
    """Returns where an answer of today lacks something of the old one. It may have more fields."""
    if isinstance(then, dict) and isinstance(now, dict):
        kept = then.keys() - OF_THE_MOMENT
        return [found for name in kept for found in differences(then[name], now.get(name), f"{path}.{name}")]
    if isinstance(then, list) and isinstance(now, list) and len(then) == len(now):
        return [found for pair in zip(then, now, strict=True) for found in differences(*pair, f"{path}[]")]
    return [] if then == now else [f"{path}: {then!r} is now {now!r}"]


def set_clock(folder: Path, monkeypatch: pytest.MonkeyPatch, epoch_s: float) -> Shim:
    clock = Shim(folder, "clock")
    clock.tell(wall_ns=int(epoch_s * 1e9) - time.time_ns())
    for name, value in clock.environment.items():
        monkeypatch.setenv(name, value)
    return clock


def give_free_ports(folder: Path) -> None:
    """The ports of the machine that wrote the directory may be taken here."""
    file = folder / "oncekeeper-data" / "cluster.json"
    cluster = json.loads(file.read_text())
    cluster["app_dir"] = str(folder)
    ports = iter(free_ports(3 * len(cluster["nodes"])))
    for node in cluster["nodes"].values():
        node |= {"raft": f"127.0.0.1:{next(ports)}", "http": f"127.0.0.1:{next(ports)}", "wake": next(ports)}
    file.write_text(json.dumps(cluster))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        installation = Installation(Path(folder))
        installation.install(build_wheel(sys.argv[1], Path(folder)))
        write(installation)
        shutil.make_archive(
            str(ROOT / "tests/data" / f"written-by-{sys.argv[1]}"), "xztar", installation.project
        )
