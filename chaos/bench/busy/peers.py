"""The same tasks in other systems. Their Python runs this file: ``peers.py SYSTEM work|submit|prepare``.

Each is set up as its own manual advises for long tasks.
"""

from __future__ import annotations

import asyncio
import importlib
import os
import sys
import time
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING or __package__:
    from oncekeeper.chaos.bench.busy import notes
else:
    notes = importlib.import_module("notes")


def with_celery(job: str) -> None:
    """A worker prefetches nothing. Celery has no order for each account, so each account's tasks are a chain."""
    celery: Any = importlib.import_module("celery")
    app = celery.Celery("busy", broker=os.environ[notes.SERVER])
    app.conf.update(task_ignore_result=True, task_acks_late=True, worker_prefetch_multiplier=1)
    sleep = app.task(name="sleep")(notes.sleep)

    def submit(way: str, tasks: list[notes.Sleep]) -> None:
        if way == notes.ORDERED:
            for account in dict.fromkeys(task.account for task in tasks):
                celery.chain(sleep.si(*task) for task in tasks if task.account == account).delay()
        else:
            for task in tasks:
                sleep.apply_async(task, task_id=f"{task.case}-{task.number}" if way == notes.KEYED else None)

    if job == "submit":
        notes.serve_submits(submit)
    elif job == "work":
        ready = importlib.import_module("celery.signals").worker_ready
        ready.connect(lambda **_: notes.note_ready(), weak=False)
        alone = ("--without-gossip", "--without-mingle", "--without-heartbeat")
        app.worker_main(["worker", "-c", os.environ[notes.SLOTS], "-n", os.environ[notes.MACHINE], *alone])


def with_procrastinate(job: str) -> None:
    """Its task is a coroutine, because its pool of threads may be smaller than a worker's concurrency."""
    procrastinate: Any = importlib.import_module("procrastinate")
    app = procrastinate.App(connector=procrastinate.PsycopgConnector(conninfo=os.environ[notes.SERVER]))

    async def asleep(case: str, number: int, seconds: float, account: str) -> None:
        started_s = time.monotonic()
        await asyncio.sleep(seconds)
        notes.note_ran(case, number, started_s)

    sleep = app.task(name="sleep")(asleep)

    def submit(way: str, tasks: list[notes.Sleep]) -> None:
        if way == notes.TOGETHER:
            sleep.batch_defer(*(task._asdict() for task in tasks))
            return
        for task in tasks:
            key = f"{task.case}-{task.number}" if way == notes.KEYED else None
            sleep.configure(lock=task.account or None, queueing_lock=key).defer(**task._asdict())

    async def work() -> None:
        async with app.open_async():
            notes.note_ready()
            await app.run_worker_async(concurrency=int(os.environ[notes.SLOTS]))

    if job == "work":
        asyncio.run(work())
        return
    with app.open():
        if job == "prepare":
            app.schema_manager.apply_schema()
        else:
            notes.serve_submits(submit)


if __name__ == "__main__":
    {"celery": with_celery, "procrastinate": with_procrastinate}[sys.argv[1]](sys.argv[2])
