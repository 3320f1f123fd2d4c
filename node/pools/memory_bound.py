"""When a worker process is replaced or killed for its size (no I/O).

The node measures resident memory from outside. A limit of the kernel on the whole process would also count memory
that is never used, such as the stacks of threads. It would make whichever handler comes next fail, and the programs
that handlers start would inherit it.
"""

from __future__ import annotations

from enum import Enum

SCAN_S = 0.05
SCAN_S_MAX = 0.25
GROWTH_BYTES_PER_S = 4 << 30  # about as fast as a process can fill new memory
RETIRE_SHARE = 0.9  # of the bound: a larger process gets no new tasks
GRACE_S = 1.0  # how long the running tasks of a process above its bound may take to end
RUNAWAY_BYTES = 512 << 20  # a process that exceeds twice its bound by this much is killed at once


class Size(Enum):
    FITS = 1
    NEAR = 2  # it should be replaced
    OVER = 3  # no more tasks may start in it
    KILL = 4
    """It has been above its bound for too long, or is far above it."""


class MemoryBound:
    """The memory bound of one process. ``loaded_bytes``: its size when it had loaded the application."""

    def __init__(self, memory_bytes_max: int, loaded_bytes: int, kills: bool = True) -> None:
        self.kills = kills
        """Whether a process above its bound is killed. Otherwise it only gets no more tasks."""
        # Leave room for tasks in any case: the next process would be as large as this one.
        self._bytes = max(memory_bytes_max, loaded_bytes + memory_bytes_max // 2)
        """The bound."""
        self._over_since_s: float | None = None
        """Since when the process has been above it; None if it is not."""

    def judge(self, resident_bytes: int, declared_bytes: int, now_s: float) -> Size:
        """``declared_bytes``: what the handler of a running task may allocate by its option ``memory``."""
        bound = self._bytes + declared_bytes
        if resident_bytes <= bound:
            self._over_since_s = None
            return Size.NEAR if resident_bytes > RETIRE_SHARE * self._bytes + declared_bytes else Size.FITS
        if not self.kills:
            return Size.OVER
        if self._over_since_s is None:
            self._over_since_s = now_s
        is_runaway = resident_bytes > 2 * bound + RUNAWAY_BYTES
        return Size.KILL if is_runaway or now_s - self._over_since_s >= GRACE_S else Size.OVER

    def next_scan_s(self, resident_bytes: int) -> float:
        """Returns how soon the process could come near its bound. Each scan wakes a process that may be idle."""
        left_bytes = RETIRE_SHARE * self._bytes - resident_bytes
        return min(SCAN_S_MAX, max(SCAN_S, left_bytes / GROWTH_BYTES_PER_S))
