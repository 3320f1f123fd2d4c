"""The application for the group ``values``. Its handlers differ only in their rules, and have the default settings.

A task with ``sent_ns`` records when it started. A task without it records only its number.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable

from oncekeeper import App
from oncekeeper.chaos.bench.effect_files import EFFECTS, NUMBER, SINGLES, START, STEPS, append

ACCOUNTS = 10_000
SLOW_FLOODER = ACCOUNTS
QUICK_FLOODER = ACCOUNTS + 1
FLOOD_TASK_S = 0.02
STEP_S = 0.005
BACKLOG_QUEUE = "backlog"
PLAIN = "plain"
KEYS = "keys"
ORDERED = "ordered"
LIMITED = "concurrency=2"

app = App("values")


def _effect(number: int, sent_ns: int) -> None:
    if sent_ns:
        append(SINGLES, START.pack(number, sent_ns, time.monotonic_ns()))
    else:
        append(EFFECTS, NUMBER.pack(number))


@app.task
def plain(account: int, number: int, sent_ns: int = 0, note: str = "") -> None:
    _effect(number, sent_ns)


@app.task(per="account", ordered=True)
def ordered(account: int, number: int, sent_ns: int = 0, note: str = "") -> None:
    _effect(number, sent_ns)


@app.task(per="account", concurrency=2)
def limited(account: int, number: int, sent_ns: int = 0, note: str = "") -> None:
    _effect(number, sent_ns)
    if account == SLOW_FLOODER:
        time.sleep(FLOOD_TASK_S)


@app.task(per="account", ordered="backlog", queue=BACKLOG_QUEUE)
def waiting(account: int, number: int) -> None:
    _effect(number, 0)


@app.task(per="account", ordered="steps")
def step(account: int, number: int) -> None:
    """Takes STEP_S, and records when it started and ended."""
    started_ns = time.monotonic_ns()
    time.sleep(STEP_S)
    append(STEPS, START.pack(number, started_ns, time.monotonic_ns()))


TASKS = {PLAIN: plain, KEYS: plain, ORDERED: ordered, LIMITED: limited}


def connect(way: str) -> Callable[[int, int, str], object]:
    """Returns a function that submits one task for a random account (chaos/bench/live/producer.py)."""
    accounts = random.Random()

    def submit(number: int, sent_ns: int, note: str) -> object:
        task = TASKS[way].options(key=f"order-{number}") if way == KEYS else TASKS[way]
        return task.submit(accounts.randrange(ACCOUNTS), number, sent_ns, note)

    return submit
