"""The application. Each task has a number, under which the sink records its start and its effect.

The sink cannot go by ids: a restored database might give one id to two tasks, and so hide that one is lost.
"""

from __future__ import annotations

import asyncio
import os
import time
from pathlib import Path

from oncekeeper import App, Retry, current_task, every
from oncekeeper.chaos.managed.judge import TICK_MS
from oncekeeper.chaos.workload.sink import EFFECT, START, Sink
from oncekeeper.chaos.workload.traps import HOME

home = Path(os.environ.get(HOME, "chaos-home"))
app = App("managed", strict=True, threads=8, absent_after=0)
sink = Sink(home / "effects")


def record(what: int, n: int) -> None:
    sink.append(what, str(n), current_task().fence)


def work(n: int, seconds: float) -> None:
    record(START, n)
    time.sleep(seconds)
    record(EFFECT, n)


@app.task(keep_result=True)
def order(n: int, seconds: float) -> int:
    """A fault may begin before its submit, or between that and its end."""
    record(START, n)
    time.sleep(seconds / 2)
    receipt.submit(n + 1, 0)
    time.sleep(seconds / 2)
    record(EFFECT, n)
    return -n


@app.task
def receipt(n: int, seconds: float) -> None:
    work(n, seconds)


@app.task(on_doubt="check")
def pay(n: int, seconds: float) -> None:
    work(n, seconds)


@pay.check
def was_paid(n: int, seconds: float) -> bool:
    return sink.has_effect(str(n))


@app.task(schedule=every(TICK_MS / 1000), catch_up="all", overlap="allow", on_doubt="check")
def tick() -> None:
    """Its number is its time."""
    work(current_task().scheduled_ms, 0)


@tick.check
def has_ticked() -> bool:
    return sink.has_effect(str(current_task().scheduled_ms))


@app.task(on_doubt="skip")
def push(n: int, seconds: float) -> None:
    work(n, seconds)


@app.task(keep_result=True)
async def quote(n: int, seconds: float) -> int:
    record(START, n)
    await asyncio.sleep(seconds)
    record(EFFECT, n)
    return -n


@app.task(kind="cpu", keep_result=True)
def render(n: int, seconds: float) -> int:
    work(n, seconds)
    return -n


@app.task
def poll(n: int, seconds: float) -> None:
    if current_task().attempt == 1:
        raise Retry(after=2)
    work(n, seconds)


@app.task(keep_result=True, time_limit="30m")
def export(n: int, seconds: float) -> int:
    """Takes minutes, unless the file ``hurry`` appears."""
    record(START, n)
    until = time.monotonic() + seconds
    while time.monotonic() < until and not (home / "hurry").exists():
        time.sleep(0.2)
    record(EFFECT, n)
    return -n
