"""Tells whether another process still lives. It keeps no file open, because a daemon would close that."""

from __future__ import annotations

import os
from typing import NamedTuple

from oncekeeper.host.systems import IS_LINUX


class LivingProcess(NamedTuple):
    pid: int
    started: int | None
    """In ticks since the boot, which tells it from a later process with its pid. Outside of Linux it is 0."""

    @classmethod
    def this(cls) -> LivingProcess:
        return cls(os.getpid(), _start_of(os.getpid()))

    def has_ended(self) -> bool:
        return _start_of(self.pid) != self.started


def _start_of(pid: int) -> int | None:
    """Returns None if the process has ended, or is hidden from this user."""
    try:
        if not IS_LINUX:
            os.kill(pid, 0)
            return 0
        with open(f"/proc/{pid}/stat", "rb", buffering=0) as file:
            fields = file.read().rpartition(b")")[2].split()  # proc(5), from the third field on
    except FileNotFoundError, ProcessLookupError, PermissionError:
        return None
    return int(fields[19]) if fields and fields[0] != b"Z" else None
