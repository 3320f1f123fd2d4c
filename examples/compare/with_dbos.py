"""An order in DBOS: a workflow. Its steps are recorded in PostgreSQL, so that another process can go on with it."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from functools import partial

import tasks
from dbos import DBOS, DBOSClient

URL = tasks.SERVER
step = DBOS.step()(tasks.step)
link = DBOS.step()(tasks.link)


@DBOS.workflow()
def order(number: int) -> None:
    for place in range(tasks.STEPS):
        step(number, place)


@DBOS.workflow()
def chain(number: int) -> None:
    for each in tasks.links_of(number):
        link(each)


live = DBOS.workflow(name="live")(tasks.live)


def connect(way: str) -> Callable[..., object]:
    tasks.wait_for_tables()
    return partial(
        DBOSClient(system_database_url=URL).enqueue, {"queue_name": "orders", "workflow_name": "live"}
    )


def submit(name: str, rows: list[tuple[float, ...]]) -> None:
    tasks.wait_for_tables()
    client = DBOSClient(system_database_url=URL)
    for number, _ in rows:
        client.enqueue({"queue_name": "orders", "workflow_name": name}, int(number))


if __name__ == "__main__":
    if sys.argv[1:] == ["worker"]:
        DBOS(config={"name": "compare", "system_database_url": URL, "log_level": "ERROR"})
        DBOS.launch()
        DBOS.register_queue("orders", worker_concurrency=50, polling_interval_sec=0.05)
        tasks.READY.touch()
        threading.Event().wait()
    tasks.submit_all(submit)
