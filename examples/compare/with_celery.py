"""The tasks in Celery. COMPARE_LATE=1: a task is acknowledged when it has ended, and not when it begins.

The same file runs on Oncekeeper's nodes, with CELERY_BROKER_URL=oncekeeper://. COMPARE_CHECK=1 gives steps a check.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable

import tasks
from celery import Celery, chain, group

has_links = bool(os.environ.get("COMPARE_LINKS"))  # only then Celery needs a store for results
app = Celery("compare", broker=tasks.SERVER, backend=tasks.SERVER if has_links else None)
is_late = bool(os.environ.get("COMPARE_LATE"))
soon = {
    "visibility_timeout": tasks.REDELIVER_S,
    "unacked_restore_interval": 2,
    "unacked_restore_throttle": 1,
}
app.conf.update(
    task_ignore_result=not has_links,
    task_acks_late=is_late,
    task_reject_on_worker_lost=is_late,
    worker_prefetch_multiplier=int(os.environ.get("COMPARE_PREFETCH", "4")),
    broker_transport_options=soon if tasks.DIES else {},
    task_routes={"slow": {"queue": "slow"}, "urgent": {"queue": "urgent"}},
)
for function in (tasks.noop, tasks.live, tasks.blocking, tasks.slow, tasks.urgent, tasks.charge):
    app.task(name=function.__name__)(function)
app.task(name="step", on_doubt=tasks.was_step if os.environ.get("COMPARE_CHECK") else None)(tasks.step)


def connect(way: str) -> Callable[..., object]:
    return app.tasks["live"].delay


def submit(name: str, rows: list[tuple[float, ...]]) -> None:
    if name == "order":
        step = app.tasks["step"]
        for number, _ in rows:
            first, *both, last = (step.si(number, place) for place in range(tasks.STEPS))
            chain(first, group(both), last).delay()
        return
    task = app.tasks[name]
    for row in rows:
        task.delay(*row)


if __name__ == "__main__":
    tasks.submit_all(submit)
    sys.stdout.flush()
    os._exit(
        0
    )  # otherwise each AsyncResult tries to reach Redis while Python shuts down, and prints an error
