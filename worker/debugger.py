"""Lets ``breakpoint()`` in a handler open pdb in the terminal of `oncekeeper dev`.

A worker has no terminal of its own. `dev` writes the path of its terminal into the data directory, and never reads
from the terminal itself. Without `dev`, a breakpoint is only logged: a forgotten one must not stop a task.
"""

from __future__ import annotations

import asyncio
import io
import logging
import os
import pdb
import select
import sys
from contextlib import suppress
from pathlib import Path
from types import FrameType
from typing import Any

from oncekeeper.connection.cluster_names import cluster_in_environment
from oncekeeper.connection.discovery import DEV_LOCK, DEV_TERMINAL
from oncekeeper.context import CurrentTask, running_task
from oncekeeper.host.systems import try_lock, wait_for_lock
from oncekeeper.retries import GiveUp
from oncekeeper.text.cutting import cut

POLL_S = 0.2
MORE_TIME = "1d"
_log = logging.getLogger("oncekeeper.debugger")


def stop_at(frame: FrameType) -> None:
    """Stops the running task in this frame, if a person is there to debug it."""
    task = running_task()
    directory = Path(cluster_in_environment())
    try:
        terminal = Terminal(directory) if task is not None and _has_person(directory) else None
    except OSError:
        terminal = None  # it was closed, or belongs to another user
    if task is None or terminal is None:
        location = f"{frame.f_code.co_filename}:{frame.f_lineno}"
        _log.warning(
            "breakpoint() at %s is ignored: it stops only tasks of `oncekeeper dev` in a terminal", location
        )
        return
    task.extend(MORE_TIME)
    with suppress(RuntimeError):  # this thread has no event loop
        # The debugger blocks the loop, so the other async tasks need more time, too.
        for other in asyncio.all_tasks():
            if (its := getattr(other, "its", None)) is not None:
                its.extend(MORE_TIME)
    TaskDebugger(task, terminal).set_trace(frame)


def _has_person(directory: Path) -> bool:
    """Whether `dev` runs for this directory, in a terminal. A `dev` that was killed leaves its files behind."""
    try:
        with (directory / DEV_LOCK).open("rb") as lock:
            return not try_lock(lock.fileno(), shared=True) and (directory / DEV_TERMINAL).exists()
    except OSError:
        return False


class Terminal:
    """The terminal of `dev`, with the methods of a file that pdb calls."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        path = (directory / DEV_TERMINAL).read_bytes()
        self._file = io.FileIO(os.open(path, os.O_RDWR | os.O_NOCTTY), "r+")

    def readline(self) -> str:
        """Returns "" when `dev` ends. From then on, all that is typed is meant for the shell."""
        with suppress(OSError):
            while _has_person(self.directory):
                if select.select([self._file], [], [], POLL_S)[0] and _has_person(self.directory):
                    return self._file.read(4096).decode(errors="replace")
        return ""

    def write(self, text: str) -> None:
        with suppress(OSError):  # the terminal was closed, which ``readline`` will tell
            self._file.write(text.encode(errors="backslashreplace"))

    def flush(self) -> None:
        """Does nothing, because nothing is buffered."""

    def __del__(self) -> None:
        with suppress(AttributeError):  # it could not be opened
            self._file.close()


class TaskDebugger(pdb.Pdb):
    """Debugs one attempt. Several tasks may stop at once: they take turns, and the prompt names the task."""

    def __init__(self, task: CurrentTask, terminal: Terminal) -> None:
        file: Any = terminal
        super().__init__(stdin=file, stdout=file, nosigint=True, skip=["oncekeeper.*"])
        self.prompt = f"(Pdb {cut(task.id_text, 10)}) "
        self._task = task
        self._directory = terminal.directory

    def interaction(self, frame: FrameType | None, traceback: Any) -> None:
        if running_task() is not self._task or not _has_person(self._directory):
            self.set_continue()  # the person has stepped out of the handler, or has left
        else:
            with (self._directory / DEV_TERMINAL).open("rb") as turn:
                wait_for_lock(turn.fileno())
                super().interaction(frame, traceback)

    def user_return(self, frame: FrameType, return_value: Any) -> None:
        super().user_return(frame, return_value)
        caller = frame.f_back
        if caller is not None and self.is_skipped_module(caller.f_globals.get("__name__", "")):
            self.set_continue()  # the handler has returned to the worker

    def do_quit(self, arg: str) -> bool:
        """q(uit) | exit: Ends the task as a dead letter."""
        sys.settrace(None)
        raise GiveUp("it was ended in the debugger")

    do_q = do_exit = do_quit

    def do_EOF(self, arg: str) -> bool | None:
        """Ctrl-D: Lets the task go on."""
        self.message("")
        return self.do_continue("")
