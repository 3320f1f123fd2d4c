"""The default application of the fault suite. The only effect of its handlers is a record in the sink.

So the sink has exactly the tasks that took effect. The checks of the handlers look into the sink, so they are
sound, and their first answer is sure.
"""

from __future__ import annotations

import asyncio
import os
import time
from pathlib import Path

from oncekeeper import App, current_task
from oncekeeper.chaos.workload.sink import EFFECT, START, Sink
from oncekeeper.chaos.workload.traps import AFTER, BEFORE, HOME, befall

home = Path(os.environ.get(HOME, "chaos-home"))
app = App("chaos", absent_after=0)
sink = Sink(home / "effects")


def begin() -> None:
    task = current_task()
    sink.append(START, task.id_text, task.fence)


def act() -> None:
    begin()
    take_effect()


def take_effect() -> None:
    task = current_task()
    befall(home, task.id_text, BEFORE)
    sink.append(EFFECT, task.id_text, task.fence)
    befall(home, task.id_text, AFTER)


def has_acted(n: int = 0) -> bool:
    """The check of all handlers that call ``act``."""
    return sink.has_effect(current_task().id_text)


@app.task(on_doubt="check", ttr=60, retries=3, retry_delay=0.05)
def write(n: int = 0) -> None:
    act()


@app.task(on_doubt="check", kind="cpu", ttr=60, retries=3, retry_delay=0.05)
def reckon(n: int = 0) -> int:
    act()
    return n * n


@app.task(on_doubt="check", ttr=60, retries=3, retry_delay=0.05)
async def drift(n: int = 0) -> None:
    begin()
    await asyncio.sleep(0)
    take_effect()


@app.task(on_doubt="check", ttr=60, retries=3, retry_delay=0.05)
def slow(ms: int = 0) -> None:
    begin()
    time.sleep(ms / 1000)
    take_effect()


@slow.check
def was_slow(ms: int = 0) -> bool:
    return has_acted()


class StaleFence(Exception):
    """The sink refused the fence, because the worker had lost its claim."""


@app.task(on_doubt="check", ttr=60, retries=3, retry_delay=0.05)
def fenced(n: int = 0, ms: int = 0) -> None:
    """Takes some time, and then takes effect only if the sink accepts its fence."""
    begin()
    task = current_task()
    time.sleep(ms / 1000)
    if not sink.append_fenced(task.id_text, task.fence):
        raise StaleFence(f"fence {task.fence} was closed")


@fenced.check
def was_fenced(n: int = 0, ms: int = 0) -> bool:
    task = current_task()
    return sink.close_fence(task.id_text, task.fence)


@app.task(on_doubt="check", ttr=60, retries=3, retry_delay=8)
def patient(n: int = 0) -> None:
    """Has a long retry delay, so that a task that fails once waits for a while."""
    act()


@app.task(on_doubt="rerun", ttr=60, retries=3, retry_delay=0.05)
def again(n: int = 0) -> None:
    act()


@app.task(on_doubt="skip", ttr=60)
def at_most(n: int = 0) -> None:
    act()


@app.task(on_doubt="hold", ttr=60)
def careful(n: int = 0) -> None:
    act()


@app.task(on_doubt="check", ttr=0.5, retries=3, retry_delay=0.05)
def hasty(n: int = 0) -> None:
    act()


@app.task(on_doubt="check", kind="cpu", ttr=0.5, retries=3, retry_delay=0.05)
def hasty_reckon(n: int = 0) -> None:
    act()


def last() -> None:
    """Makes a file, and takes effect when the scenario has deleted it."""
    begin()
    task = current_task()
    (mark := home / f"lasts-{task.id_text}").touch()
    while task.attempt == 1 and mark.exists():
        time.sleep(0.1)
    sink.append(EFFECT, task.id_text, task.fence)


@app.task(on_doubt="hold", ttr="15m")
def lasting(n: int = 0) -> None:
    last()


@app.task(on_doubt="check", ttr="15m")
def lasting_checked(n: int = 0) -> None:
    last()


for _handler in (lasting_checked, write, reckon, drift, patient, hasty, hasty_reckon):
    _handler.check(has_acted)
