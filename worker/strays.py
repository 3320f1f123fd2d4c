"""Kills the programs of a worker whose reaper (worker/reaper.py) was killed before it could do so.

Such programs have lost their parents, and may be in sessions of their own. But they have inherited a variable of
the environment that names the worker's journal, and /proc shows it. A program that was started with an environment
of its own, or that has overwritten it, is not found.

The node looks for them when the reaper has ended, and again at its next start.
"""

from __future__ import annotations

import os
import select
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial

from oncekeeper.host.pidfds import open_process, signal_process
from oncekeeper.host.systems import IS_LINUX, kill_marked

VARIABLE = "OK_WORK_JOURNAL"


def variable_of(journal: str | int) -> str:
    """Returns the variable's value for a journal (its path or descriptor). It is the device and inode, because two
    containers may use the same path."""
    found = os.stat(journal)
    return f"{found.st_dev}:{found.st_ino}"


def kill_strays(variable: str, wait_s: float) -> bool:
    """Kills all processes with this mark, and blocks until they have ended. Returns False if some are left after
    ``wait_s``. Call it only while the journal has no worker."""
    if not IS_LINUX:
        return kill_marked(f"{VARIABLE}={variable}", wait_s=wait_s)
    has = partial(_has, entry=f"\0{VARIABLE}={variable}\0".encode())
    deadline = time.monotonic() + wait_s
    # Look again after each round, because a process may have forked meanwhile.
    while found := list(filter(has, processes())):
        ended = [kill_if(pid, has, deadline - time.monotonic()) for pid in found]
        if not all(ended) or time.monotonic() > deadline:
            return False
    return True


def processes() -> Iterator[int]:
    return map(int, filter(str.isdecimal, os.listdir("/proc")))


def _has(pid: int, entry: bytes) -> bool:
    try:
        with open(f"/proc/{pid}/environ", "rb") as file:
            return entry in b"\0" + file.read()
    except OSError:
        return False  # it has ended, or belongs to another user


def kill_if(pid: int, is_marked: Callable[[int], bool], wait_s: float) -> bool:
    """Returns whether the marked process has ended within ``wait_s``."""
    try:
        process = open_process(pid)
    except OSError as error:
        return isinstance(error, ProcessLookupError)
    try:
        if not is_marked(pid):
            return True  # it has ended, and another process may have got its number
        with suppress(ProcessLookupError, PermissionError):
            signal_process(process, signal.SIGKILL)
        ended = select.poll()
        ended.register(process, select.POLLIN)
        return bool(ended.poll(max(0.0, wait_s) * 1000))
    finally:
        os.close(process)
