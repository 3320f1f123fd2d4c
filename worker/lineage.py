"""Marks a process that has no reaper as its parent, so that it can be killed together with all that it has started.

The mark is a random number. On Linux it is the process's soft limit on file locks, which the kernel does not
enforce. A child inherits it through fork and exec, also with another environment or session, and /proc shows it.
The mark is also the variable of worker/strays.py, which is all that other systems have.
"""

from __future__ import annotations

import os
import resource
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import NamedTuple

from oncekeeper.host.systems import IS_LINUX
from oncekeeper.worker import strays

_WAIT_S = 60.0


class Lineage(NamedTuple):
    """A process, and the programs that it has started."""

    pid: int
    mark: int
    """A random number that the process and all its programs carry. It is odd if it is also their limit on file
    locks."""

    @property
    def is_exact(self) -> bool:
        """Whether the mark is a limit. Only then can the process be told from a later one with its pid."""
        return bool(self.mark & 1)

    def is_alive(self) -> bool:
        if self.is_exact:
            return strays.has_limit(self.mark, self.pid)
        with suppress(OSError):
            os.kill(self.pid, 0)
            return True
        return False

    def kill(self, trusts_pid: bool = True) -> None:
        """Blocks until all have ended. The process dies first, or its task could see a program fail, and say that
        it had no effect. ``trusts_pid``: the process was alive a short time ago."""
        has = partial(strays.has_limit, self.mark)
        ended: set[int] = set()  # zombies keep their limits
        found = [self.pid] if self.is_exact else []
        while found:
            ended.update(pid for pid in found if strays.kill_if(pid, has, _WAIT_S))
            found = [pid for pid in strays.processes() if pid not in ended and has(pid)]
        if trusts_pid and not self.is_exact:
            with suppress(OSError):
                os.kill(self.pid, signal.SIGKILL)
        while not strays.kill_strays(str(self.mark), _WAIT_S):
            pass  # one of them hangs in the kernel


def mark_this_process() -> Lineage:
    mark = 1 << 62 | int.from_bytes(os.urandom(7)) | 1
    strays.set_limit(mark)
    mark -= not strays.has_limit(mark, os.getpid())
    os.environ[strays.VARIABLE] = str(mark)
    return Lineage(os.getpid(), mark)


class TaskMarks:
    """Gives the tasks of this process their marks. A task gets a new mark if earlier ones may have left programs,
    so that its kill spares these. Tasks that run at the same time share one, because a process has only one."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lineage: Lineage | None = None
        """This process with its present mark. None before the first task."""
        self._running = 0
        """How many tasks run now."""
        self._reaped: object = None  # changes when a child has ended, which may have left children of its own

    @contextmanager
    def of_task(self) -> Iterator[Lineage]:
        with self._lock:
            if not self._running:
                reaped = resource.getrusage(resource.RUSAGE_CHILDREN)
                # Not for each task: a mark takes time, and the C library never frees a variable's value.
                if self._lineage is None or reaped != self._reaped or may_have_children():
                    self._lineage = mark_this_process()
                self._reaped = reaped
            self._running += 1
        assert self._lineage is not None
        try:
            yield self._lineage
        finally:
            with self._lock:
                self._running -= 1


def may_have_children() -> bool:
    # If that signal is ignored, children end without a trace.
    if not IS_LINUX or signal.getsignal(signal.SIGCHLD) is signal.SIG_IGN:
        return True
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True


def drop_inherited_mark() -> None:
    strays.set_limit(resource.RLIM_INFINITY)
