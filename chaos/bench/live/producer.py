"""The programs that submit live traffic. chaos/bench/live/traffic.py starts this file, with its orders as JSON.

It imports nothing of Oncekeeper, so that the Python of another task system can run it, too. The orders name a
module, which has ``connect(way)``, or the coroutine ``connect_async(way)``, or both. These return a function that
submits one task: ``submit(number, sent_ns, note)``. The module may also have its own ``new_event_loop``.

This process imports the module and forks the programs, as a web server does. Each program then

1. submits one task from each of its senders (threads or coroutines), and prints a line;
2. waits for a byte on its input, submits for the given time, and prints the number of its tasks;
3. waits for the end of its input, and only then writes how long each submit took, so that writing is not measured.
"""

from __future__ import annotations

import asyncio
import json
import os
import select
import sys
import time
import traceback
from array import array
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from pathlib import Path
from typing import Any

NOTE = "x" * 200
"""Padding that gives each task a typical size."""


class _Sender:
    """Numbers, paces and times the submits of one thread or coroutine. ``first`` is its first task's number."""

    def __init__(self, first: int, seconds: float, per_s: int) -> None:
        self.first = first
        self.took_ns = array("Q")
        self._seconds = seconds
        self._per_s = per_s

    def tasks(self) -> Iterator[tuple[int, int]]:
        """Yields (number, sent_ns) for each task after the first. The caller must submit each task before it takes
        the next one."""
        began_ns = sent_ns = time.monotonic_ns()
        while sent_ns - began_ns < self._seconds * 1e9:
            yield self.first + 1 + len(self.took_ns), sent_ns
            now_ns = time.monotonic_ns()
            self.took_ns.append(now_ns - sent_ns)
            if self._per_s:
                time.sleep(max(0.0, len(self.took_ns) / self._per_s - (now_ns - began_ns) / 1e9))
                now_ns = time.monotonic_ns()
            sent_ns = now_ns


def _report_and_wait() -> bytes:
    os.write(1, b"0\n")
    return os.read(0, 1)


def _on_threads(submit: Callable[[int, int, str], object], senders: list[_Sender]) -> None:
    def send(sender: _Sender) -> None:
        for number, sent_ns in sender.tasks():
            submit(number, sent_ns, NOTE)

    with ThreadPoolExecutor(len(senders)) as pool:
        each = map if len(senders) == 1 else pool.map
        list(each(lambda sender: submit(sender.first, time.monotonic_ns(), NOTE), senders))
        if _report_and_wait():
            list(each(send, senders))


async def _in_coroutines(
    connecting: Awaitable[Callable[[int, int, str], Awaitable[object]]], senders: list[_Sender]
) -> None:
    submit = await connecting

    async def send(sender: _Sender) -> None:
        for number, sent_ns in sender.tasks():
            await submit(number, sent_ns, NOTE)

    await asyncio.gather(*(submit(sender.first, time.monotonic_ns(), NOTE) for sender in senders))
    if _report_and_wait():
        await asyncio.gather(*map(send, senders))


def _program(module: Any, orders: dict[str, Any], firsts: list[int]) -> None:
    senders = [_Sender(first, orders["seconds"], orders["per_s"]) for first in firsts]
    if orders["is_async"] or not hasattr(module, "connect"):
        loop = getattr(module, "new_event_loop", asyncio.new_event_loop)()
        loop.run_until_complete(_in_coroutines(module.connect_async(orders["way"]), senders))
    else:
        _on_threads(module.connect(orders["way"]), senders)
    os.write(1, b"%d\n" % sum(len(sender.took_ns) for sender in senders))
    _wait_for_end_of_input()
    for sender in senders:
        Path(orders["folder"], str(sender.first)).write_bytes(sender.took_ns.tobytes())


def _wait_for_end_of_input() -> None:
    """Waits without reading, because a byte that is still there is meant to start another program."""
    watch = select.poll()
    watch.register(0, select.POLLHUP)
    watch.poll()


def main(orders: dict[str, Any]) -> int:
    module = import_module(orders["module"])
    for firsts in orders["firsts"]:
        if os.fork() == 0:
            try:
                _program(module, orders, firsts)
            except BaseException:  # noqa: BLE001 - the parent ends with an error, and the driver shows this text
                traceback.print_exc()
                os._exit(1)
            os._exit(0)
    return int(any(os.wait()[1] for _ in orders["firsts"]))


if __name__ == "__main__":
    sys.exit(main(json.loads(sys.argv[1])))
