"""Gives nodes a fraction of a core, as a container's CPU limit does, but without root.

A node and all its descendants share a quota for each period. When they have used it up, they are stopped until a
later period has paid for it.
"""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from os import close

from oncekeeper.chaos.harness.process_trees import family
from oncekeeper.host.pidfds import open_process, signal_process

PERIOD_S = 0.1  # as in Linux's cgroups
LOOK_S = 0.003


class CoreQuota:
    def __init__(self, node_pid: int, share: float) -> None:
        self._node_pid = node_pid
        self._quota_s = share * PERIOD_S
        self._handles: dict[int, int] = {}
        self._used_s: dict[int, float] = {}

    def run(self, ended: threading.Event) -> None:
        try:
            self._find_processes()
            allowed_s = self._total_s()
            while not ended.is_set():
                end = time.monotonic() + PERIOD_S
                self._find_processes()
                allowed_s = min(allowed_s, self._total_s()) + self._quota_s
                if self._total_s() < allowed_s:
                    self._signal(signal.SIGCONT)
                while time.monotonic() < end:
                    if self._total_s() >= allowed_s:
                        self._signal(signal.SIGSTOP)
                        time.sleep(max(0.0, end - time.monotonic()))
                    else:
                        time.sleep(LOOK_S)
        finally:
            self._signal(signal.SIGCONT)
            for handle in self._handles.values():
                close(handle)

    def _find_processes(self) -> None:
        for pid in family(self._node_pid) - self._handles.keys():
            with suppress(ProcessLookupError):
                self._handles[pid] = open_process(pid)

    def _total_s(self) -> float:
        for pid in self._handles:
            with suppress(OSError):  # it has ended, and its last figure stays
                self._used_s[pid] = time.clock_gettime(~pid << 3 | 2)  # as clock_getcpuclockid(3) computes it
        return sum(self._used_s.values())

    def _signal(self, number: int) -> None:
        for handle in self._handles.values():
            with suppress(ProcessLookupError):
                signal_process(handle, number)


@contextmanager
def throttled(node_pids: Iterable[int], share: float) -> Iterator[None]:
    """Each of these child processes gets ``share`` of one core, together with its descendants."""
    throttles = [CoreQuota(pid, share) for pid in node_pids]
    ended = threading.Event()
    with ThreadPoolExecutor(len(throttles)) as threads:
        runs = [threads.submit(each.run, ended) for each in throttles]
        try:
            yield
        finally:
            ended.set()
    for run in runs:
        run.result()
