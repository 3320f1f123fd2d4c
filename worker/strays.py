"""Kills the programs of a worker whose reaper (worker/reaper.py) was killed before it could do so.

Such programs have lost their parents, and may be in sessions of their own. But they have inherited two marks that
name the worker's journal, and /proc shows both:

- A variable of the environment. A program loses it if it gets another environment, or overwrites its own.
- On Linux, a number as the soft limit on file locks, which the kernel does not enforce. That survives any
  environment. It cannot be set if an administrator has set a hard limit.

The node looks for them when the reaper has ended, and again at its next start.
"""

from __future__ import annotations

import os
import select
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import suppress

from oncekeeper.host.pidfds import open_process, signal_process
from oncekeeper.host.systems import IS_LINUX, kill_marked

VARIABLE = "OK_WORK_JOURNAL"
_RLIMIT_LOCKS = 10  # asm-generic/resource.h


def variable_of(journal: str | int) -> str:
    """Returns the variable's value for a journal (its path or descriptor). It is the device and inode, because two
    containers may use the same path."""
    found = os.stat(journal)
    return f"{found.st_dev}:{found.st_ino}"


def limit_of(variable: str) -> int:
    """Returns the limit on file locks that stands for this value of the variable."""
    from hashlib import blake2b  # not at the top: each reaper imports this file, and must stay small

    return 1 << 61 | int.from_bytes(blake2b(variable.encode(), digest_size=7).digest())


def set_limit(soft: int) -> None:
    """Sets the limit on file locks of this process, and so of the programs that it starts from now on."""
    if IS_LINUX:
        import resource  # not at the top: the fixtures for users' tests import this file, also on Windows

        with suppress(OSError, ValueError):  # an administrator has set a hard limit
            resource.setrlimit(_RLIMIT_LOCKS, (soft, resource.RLIM_INFINITY))


def has_limit(limit: int, pid: int) -> bool:
    try:
        with open(f"/proc/{pid}/limits", "rb") as file:
            return b" %d " % limit in file.read()
    except FileNotFoundError, ProcessLookupError, PermissionError:
        return False


def kill_strays(variable: str, wait_s: float) -> bool:
    """Kills all processes with this value of the variable, or with its limit, and blocks until they have ended.
    Returns False if some are left after ``wait_s``. Call it only while the journal has no worker."""
    if not IS_LINUX:
        return kill_marked(f"{VARIABLE}={variable}", wait_s=wait_s)
    entry = f"\0{VARIABLE}={variable}\0".encode()
    limit = limit_of(variable)

    def is_marked(pid: int) -> bool:
        return _has_entry(entry, pid) or has_limit(limit, pid)

    ended: set[int] = set()  # zombies keep their limits, and nobody may ever reap them
    deadline = time.monotonic() + wait_s
    # Look again after each round, because a process may have forked meanwhile.
    while found := [pid for pid in processes() if pid not in ended and is_marked(pid)]:
        has_ended = [kill_if(pid, is_marked, deadline - time.monotonic()) for pid in found]
        if not all(has_ended) or (ended and time.monotonic() > deadline):
            return False
        ended.update(found)
    return True


def wake_reaper(variable: str) -> None:
    """Lets the reaper of the journal with this value of the variable go on, if it is stopped. Only on Linux.

    It kills its worker if its node is gone. The worker and its programs stay stopped until then, because their
    task may have run again. Killing them from here could kill a program before its worker, which would then note
    the task as failed. And only the reaper knows the programs that have lost their marks."""
    entry = f"\0{VARIABLE}={variable}\0".encode()
    for pid in processes() if IS_LINUX else ():
        if _has_entry(entry, pid) and _has_locked(variable, pid):
            with suppress(ProcessLookupError, PermissionError):
                os.kill(pid, signal.SIGCONT)


def _has_locked(variable: str, pid: int) -> bool:
    """Whether the process holds the journal's lock. Of all that have the variable, only the reaper does."""
    descriptors: list[str] = []
    with suppress(OSError):  # it has ended
        descriptors = os.listdir(f"/proc/{pid}/fd")
    for fd in descriptors:
        with suppress(OSError), open(f"/proc/{pid}/fdinfo/{fd}", "rb") as info:  # OSError: it was closed
            if b"\nlock:" in info.read() and variable_of(f"/proc/{pid}/fd/{fd}") == variable:
                return True
    return False


def processes() -> Iterator[int]:
    return map(int, filter(str.isdecimal, os.listdir("/proc")))


def _has_entry(entry: bytes, pid: int) -> bool:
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
