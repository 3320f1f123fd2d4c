"""The application for live traffic. It has the default settings, and all its handlers run on threads, because other
kinds of handlers would start more worker processes."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable

from oncekeeper import App
from oncekeeper.chaos.bench.effect_files import LIVE, START, append

app = App("live")


@app.task
def work(number: int, sent_ns: int, note: str) -> None:
    append(LIVE, START.pack(number, sent_ns, time.monotonic_ns()))


@app.task(keep_result=True)
def work_with_result(number: int, sent_ns: int, note: str) -> int:
    append(LIVE, START.pack(number, sent_ns, time.monotonic_ns()))
    return number


def _submit_with_key(number: int, sent_ns: int, note: str) -> object:
    return work.options(key=f"order-{number}").submit(number, sent_ns, note)


def connect(way: str) -> Callable[[int, int, str], object]:
    if way == "keys":
        return _submit_with_key
    return work_with_result.submit if way == "results" else work.submit


async def connect_async(way: str) -> Callable[[int, int, str], Awaitable[object]]:
    return work.submit_async
