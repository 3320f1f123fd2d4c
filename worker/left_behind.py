"""Knows whether something that a handler has started is still at work, and so could still take effect.

It sees threads, calls in a ThreadPoolExecutor (so also ``asyncio.to_thread``), asyncio tasks and programs. It
cannot see what a handler has put into the queue of a thread that serves all handlers.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary

from oncekeeper.context import CurrentTask, running_task
from oncekeeper.dedup.ids import TaskId
from oncekeeper.host.systems import IS_LINUX

Started = threading.Thread | Future[Any] | asyncio.Future[Any]


class LeftBehind:
    def __init__(self) -> None:
        self._owners: WeakKeyDictionary[Started, tuple[int, TaskId]] = WeakKeyDictionary()
        """For each thread or future that a handler has started, the fence and the id of the handler's task."""
        self._in_pool = threading.local()
        """Has ``is_submitting`` set while this thread is inside ``ThreadPoolExecutor.submit``."""

    def watch(self, loop: asyncio.AbstractEventLoop) -> None:
        """From now on, notes what handlers start."""
        start = threading.Thread.start
        submit = ThreadPoolExecutor.submit
        factory = loop.get_task_factory()

        def start_and_note(thread: threading.Thread) -> None:
            # A pool's thread stays alive while it is idle. So we note the calls submitted to the pool instead.
            if not getattr(self._in_pool, "is_submitting", False):
                self._note(thread)
            start(thread)

        def submit_and_note(pool: ThreadPoolExecutor, /, *args: Any, **kwargs: Any) -> Future[Any]:
            self._in_pool.is_submitting = True
            try:
                future = submit(pool, *args, **kwargs)
            finally:
                self._in_pool.is_submitting = False
            self._note(future)
            return future

        def make_and_note(loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> Any:
            make: Callable[..., Any] = factory or _make_task
            made = make(loop, coroutine, **options)
            self._note(made)
            return made

        threading.Thread.start = start_and_note  # type: ignore[method-assign, assignment]
        ThreadPoolExecutor.submit = submit_and_note  # type: ignore[method-assign, assignment]
        loop.set_task_factory(make_and_note)

    def _note(self, started: Started) -> None:
        if (task := running_task()) is not None:
            with suppress(TypeError):  # a subclass of Thread that cannot be hashed
                self._owners[started] = task.fence, task.id

    def scan(self) -> Callable[[CurrentTask, int], bool]:
        """Finds out what is running now. Returns a function that takes a task and its start (CLOCK_BOOTTIME, ns),
        and says whether something of that task was running. Use the function for many tasks, because each scan
        reads /proc."""
        if not IS_LINUX:  # orphans cannot be found, so only the worker's end is a proof
            return lambda task, started_ns: True
        owners = set()
        for reference in self._owners.keyrefs():  # a copy, because other threads add to it
            each = reference()
            if each is not None and (
                each.is_alive() if isinstance(each, threading.Thread) else not each.done()
            ):
                owners.add(self._owners.get(each))
        # It is unknown which task has started a program. So a program counts for every task that began before it.
        newest = max(_starts_of_programs(), default=-1)
        tick_ns = 10**9 // os.sysconf("SC_CLK_TCK")
        return lambda task, started_ns: (task.fence, task.id) in owners or newest >= started_ns // tick_ns


def _make_task(loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> asyncio.Task[Any]:
    return asyncio.Task(coroutine, loop=loop, **options)


def _starts_of_programs() -> Iterator[int]:
    """Yields when the running programs of this worker began, in ticks since the boot. An orphan has become a child
    of the reaper, our parent."""
    parents = (os.getpid(), os.getppid())
    for name in filter(str.isdecimal, os.listdir("/proc")):
        try:
            with open(f"/proc/{name}/stat", "rb") as file:
                fields = file.read().rpartition(b")")[2].split()  # proc(5), from the third field on
        except FileNotFoundError, ProcessLookupError, PermissionError:
            continue  # it has ended, or belongs to somebody else
        is_ours = len(fields) > 19 and int(fields[1]) in parents and int(name) != os.getpid()
        if is_ours and fields[0] != b"Z":
            yield int(fields[19])
