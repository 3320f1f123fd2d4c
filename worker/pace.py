"""Measures how much of its time a handler waits, and so how many threads it needs (worker/threads.py)."""

from __future__ import annotations

import time

import msgspec

from oncekeeper.worker.room import BUSY_SHARE
from oncekeeper.worker.work_journal import THREAD_CELLS

MEASURE_NS_MIN = 500_000

# Shares of the interpreter's time that all threads use together.
FULL = 0.95
IDLE = 0.7


class Pace(msgspec.Struct):
    """How many threads run the tasks of one handler at the same time.

    Until that was measured, every task gets a thread of its own. If the threads use the interpreter nearly all the
    time, half of them may be enough. The measurement cannot show that, because waiting for the interpreter's lock
    looks like waiting for I/O. So we halve the number and measure again. If the threads leave the interpreter idle,
    we raise the number to what would keep it busy, but at most double it.
    """

    threads: int = THREAD_CELLS
    """How many threads may be awake for this handler's tasks."""
    share: float = 0.0  # of a thread's time that it computes; 0: unknown
    next_ns: int = 0
    """When its tasks are measured next; 0: they have never been."""
    next_lone_ns: int = 0
    """Until this time, a single task that is alone in the queue is not measured."""
    short: tuple[int, int] = (0, 0)
    """The sums of measurements that were too short by themselves. Otherwise small batches of quick tasks would for
    ever wake a thread for each task."""

    def measured(self, busy_ns: int, computed_ns: int, awake: int) -> None:
        """``awake``: how many threads were running tasks that are not slow."""
        busy_ns = busy_ns + self.short[0]
        computed_ns = computed_ns + self.short[1]
        self.short = (busy_ns, computed_ns) if busy_ns < MEASURE_NS_MIN else (0, 0)
        if busy_ns < MEASURE_NS_MIN:
            return
        share = min(1.0, max(0.0001, computed_ns / busy_ns))
        self.share = share if self.share == 0.0 else self.share + 0.3 * (share - self.share)
        threads = self.threads
        if self.share * awake > FULL:
            threads = max(1, min(threads, awake) // 2)
        elif self.share * awake < IDLE:
            threads = max(1, min(2 * threads, int(BUSY_SHARE / self.share), THREAD_CELLS))
        if threads != self.threads:
            self.threads = threads
            self.share = 0.0


def thread_times() -> tuple[int, int]:
    """Returns for how long this thread has computed, and for how long it has waited for a processor (ns)."""
    try:
        # Not kept open, because a handler may close any descriptor. The file's first number is the computing time,
        # but the kernel updates it only every few milliseconds. So we use thread_time_ns for that.
        with open("/proc/thread-self/schedstat", "rb", buffering=0) as file:
            queued = int(file.read().split()[1])
    except OSError, ValueError, IndexError:  # a kernel without this file
        queued = 0
    return time.thread_time_ns(), queued
