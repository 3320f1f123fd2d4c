"""Programs that submit tasks, as users write them: ``python -m tests.support.client_programs KIND``.

Each submits some tasks at once. Those that live on submit more for each line on their standard input, and answer
with a line of JSON: [id, name] of each task that was acknowledged since the last answer, or the error.
"""

from __future__ import annotations

import asyncio
import atexit
import ctypes
import json
import multiprocessing
import os
import sys
import threading
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from itertools import count

from oncekeeper import OncekeeperError
from tests.support.real_app import once

TASKS = 5
_numbers = count()


def submit(_: object = None) -> tuple[str, str]:
    name = f"{sys.argv[1]}-{os.getpid()}-{threading.get_ident()}-{next(_numbers)}"
    return once.submit(name).id, name


def answer(told: list[tuple[str, str]]) -> None:
    print(json.dumps(told), flush=True)


def serve(told: list[tuple[str, str]]) -> None:
    while sys.stdin.readline():
        try:
            answer(told + [submit() for _ in range(TASKS)])
        except OncekeeperError as error:
            print(json.dumps(f"{type(error).__name__}: {error}"), flush=True)
        told = []


def plain() -> None:
    serve([submit()])


def daemon() -> None:
    """Forks twice, as daemons do; both parents end."""
    told = [submit()]
    if os.fork():
        os._exit(0)
    os.setsid()
    if os.fork():
        os._exit(0)
    serve(told)


def unseen() -> None:
    """Forks in C, as uWSGI does, so that Python's hooks do not run; the parent ends."""
    told = [submit()]
    if ctypes.PyDLL(None).fork():
        os._exit(0)
    serve(told)


def threads() -> None:
    with ThreadPoolExecutor(8) as pool:
        answer(list(pool.map(submit, range(100))))


def forks() -> None:
    """A pool of forked processes before, between and after submits, on an event loop."""

    async def use() -> list[tuple[str, str]]:
        loop = asyncio.get_running_loop()
        told = []
        for _ in range(3):
            told += await asyncio.gather(*(asyncio.to_thread(submit) for _ in range(10)))
            with ProcessPoolExecutor(4, multiprocessing.get_context("fork")) as pool:
                told += await asyncio.gather(*(loop.run_in_executor(pool, submit) for _ in range(20)))
        return told

    answer(asyncio.run(use()))


def at_exit() -> None:
    """Submits so many tasks while the interpreter ends that its ids run out."""
    told = [submit()]
    atexit.register(lambda: answer(told + [submit() for _ in range(100)]))


if __name__ == "__main__":
    globals()[sys.argv[1]]()
