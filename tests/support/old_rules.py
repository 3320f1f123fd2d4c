"""What releases store since 0.2.0, for the archives of old_data.py and old_services.py: the rules for each value,
flows, priorities, closed dead letters, large bodies, kept types, and remote workers.

The release runs ``write``, and today's code runs ``go_on``. Each effect is a line in rules.txt."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from oncekeeper.chaos.harness.shim import Shim
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.node.cluster.spawning import child_environment
from tests.support.cli_shop import command, oncekeeper, show_task
from tests.support.releases import Installation

APP = """

def note(line: str) -> None:
    with Path("rules.txt").open("a") as effects:
        print(line, file=effects)


def unless_opened() -> None:
    if not Path("opened").exists():
        raise ValueError("not opened")


@app.task(per="account", ordered=True, retries=0)
def book(account: str, number: int) -> None:
    if number == 2:
        unless_opened()
    note(f"book-{number}")


@app.task(per="tenant", rate="1/h")
def export(tenant: int, number: int) -> None:
    note(f"export-{number}")


@app.task(unique="unfinished", retry_delay="20m")
def refresh(page: int) -> None:
    unless_opened()
    note("refresh")


@app.task(per="doc", debounce="20m")
def index(doc: int, text: str) -> None:
    note(f"index-{text}")


@app.task
def parent() -> None:
    echo.options(delay="20m").submit("child")


@app.task
def last() -> None:
    note("after-child" if "child" in Path("rules.txt").read_text().split() else "before-child")


@app.task(keep_types=True)
def echo(value) -> None:
    note(f"{len(value)}-bytes" if isinstance(value, bytes) else repr(value).strip("'"))


@app.task(retries=0)
def hopeless() -> None:
    raise ValueError("to be closed")


@app.task(queue="paused")
def unused() -> None:
    '''A node serves only queues that the application names.'''


@app.task(queue="far", on_doubt="hold")
def far(name: str) -> None:
    if name == "lost" and not Path("opened").exists():
        Path("hangs").touch()
        __import__("time").sleep(600)
    note(f"far-{name}")
"""
SUBMIT = """
import json
from decimal import Decimal
from shop import *
books = [book.submit("ann", number) for number in (1, 2, 3, 4)]
export.submit(7, 1).result(timeout=60)
flow = parent.submit()
flow.result(timeout=60)
far.submit("done").result(timeout=60)
tasks = {
    "holds a line": books[1],
    "in a line": books[2],
    "waits for a rate": export.submit(7, 2),
    "lead": refresh.submit(1),
    "merged": refresh.options(key="again").submit(1),
    "replaced": index.submit(1, "old"),
    "debounced": index.submit(1, "new"),
    "after a flow": last.options(after=flow.with_children).submit(),
    "urgent": echo.options(priority=5, delay="20m").submit(Decimal("1.10")),
    "large": echo.options(delay="20m").submit(bytes(300_000)),
    "closed": hopeless.submit(),
    "lost with a worker": far.submit("lost"),
}
print(json.dumps({name: str(handle.id) for name, handle in tasks.items()}))
"""
NODES_SERVE = {"ONCEKEEPER_QUEUES": "default,paused"}
"""The queue "far" is left to remote workers."""
WORKER = ("worker", "shop:app", "--queues", "far", "--cpu-workers", "1")
EFFECTS = [
    "300000-bytes",
    "Decimal('1.10')",
    "after-child",
    *(f"book-{number}" for number in (1, 2, 3, 4)),
    "child",
    "export-1",
    "far-done",
    "far-lost",
    "far-waiting",
    "index-new",
    "refresh",
]
ENDED = {"executed": len(EFFECTS) + 1, "cancelled": 2}
"""The parent has no effect, and `status` does not count merged tasks. The closed one counts as cancelled."""
COMPARED = ("id", "state", "handler", "queue", "body", "due", "priority", "attempts")


@contextmanager
def running(words: list[Any], folder: Path, environment: Mapping[str, str], end: int) -> Iterator[None]:
    worker = subprocess.Popen(words, cwd=folder, env=environment, start_new_session=True)
    try:
        yield
    finally:
        os.kill(worker.pid, end)
        worker.wait(60)


def write(shop: Installation) -> dict[str, Any]:
    """Returns what the release says of each task."""
    program = shop.python.with_name("oncekeeper")
    shop.says("access", "add", "far", "--role", "worker", "--queues", "far")
    shop.says("schedule", "put", "may", "--handler", "shop.last", "--cron", "0 0 1 5 *", "--overlap", "skip")
    with running([program, *WORKER], shop.project, shop.environment, signal.SIGKILL):
        tasks = json.loads(shop.run(shop.python, "-c", SUBMIT))
        eventually("the worker's task hangs", (shop.project / "hangs").exists)

    def has(name: str, state: str) -> bool:
        return shop.ask("task", "show", tasks[name])["state"] == state

    eventually("the worker's lease lapses", lambda: has("lost with a worker", "suspect"), 90)
    eventually("two are dead", lambda: has("closed", "dead") and has("holds a line", "dead"))
    shop.says("task", "close", tasks["closed"], "--reason", "it is hopeless")
    waiting = "import shop; print(shop.far.submit('waiting').id)"
    tasks["waits for a worker"] = shop.run(shop.python, "-c", waiting).strip()
    time.sleep(10)  # The node puts the lines into its store, and commits its positions.
    told = {name: shop.ask("task", "show", each) for name, each in tasks.items()}
    return {name: {field: each[field] for field in COMPARED if field in each} for name, each in told.items()}


def lasting(tasks: Mapping[str, Any]) -> dict[str, Any]:
    """Leaves out when the retry is due, which the task that is merged into it shows, too. The ledger's clock tells
    that, and it stands while the cluster is down."""
    timeless = {name: {**tasks[name]} for name in ("lead", "merged")}
    for task in timeless.values():
        del task["due"]
    return {**tasks, **timeless}


def go_on(folder: Path, tasks: Mapping[str, Any], clock: Shim, written_s: float) -> None:
    """Lets the tasks of ``write`` run, and counts their effects."""
    (may,) = (each for each in oncekeeper(folder, "schedule", "list")["schedules"] if each["name"] == "may")
    assert may["overlap"] == "skip"
    effects = folder / "rules.txt"
    assert sorted(effects.read_text().split()) == ["book-1", "export-1", "far-done"]

    (folder / "opened").touch()
    oncekeeper(
        folder, "task", "reschedule", tasks["lead"]["id"], "--at", tasks["lead"]["attempts"][0]["ended"]
    )
    oncekeeper(folder, "task", "retry", tasks["holds a line"]["id"])
    oncekeeper(
        folder, "suspect", "rule", tasks["lost with a worker"]["id"], "--not-executed", "--reason", "it hung"
    )
    clock.tell(
        wall_ns=int((written_s + 1800) * 1e9) - time.time_ns()
    )  # Delays end, but the hour of the rate does not.
    with running(command(*WORKER), folder, child_environment(), signal.SIGTERM):
        eventually(f"the effects are {EFFECTS}", lambda: len(effects.read_text().split()) >= len(EFFECTS), 90)
    for name in ("merged", "replaced"):
        eventually(
            f"{name} is executed", lambda n=name: show_task(folder, tasks[n]["id"])["state"] == "executed"
        )
    oncekeeper(folder, "task", "cancel", tasks["waits for a rate"]["id"])
    lines = effects.read_text().split()
    assert sorted(lines) == EFFECTS
    assert [line for line in lines if "book" in line] == [f"book-{number}" for number in (1, 2, 3, 4)]
