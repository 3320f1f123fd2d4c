"""Looks at the worker processes while they have work: for tasks that exceed their time limit or hold up the
others, and for too much memory. Such a process retires (node/pools/slot.py), and is killed when its other tasks
have ended.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from attrs import define, field

from oncekeeper.host.systems import BOOT_CLOCK, rss_bytes
from oncekeeper.node.pools.handed import Handed
from oncekeeper.node.pools.memory_bound import SCAN_S, Size
from oncekeeper.node.pools.process import LAST_MESSAGES_S, WorkerProcess
from oncekeeper.node.pools.slot import ISOLATED, Slot
from oncekeeper.worker.frames import CancelTask
from oncekeeper.worker.messages import Report

SCAN_S_MIN = 0.05
SCAN_S_MAX = 1.0
SCANS_PER_TTR = 20
PAUSE_NS = 1_000_000_000
"""If a scan comes so much too late, the whole machine may have stood still. That time is not the tasks' fault."""


@define(eq=False, slots=False)
class WorkerWatchdog:
    """``retire`` gets a slot whose process must be replaced, and whether that may wait. ``on_dead`` gets the
    reports of tasks that will not start in such a process."""

    _slots: Callable[[], list[Slot]]
    _memory_bytes_max: int
    _retire: Callable[[Slot, bool], None]
    _on_dead: Callable[[Slot, list[tuple[Handed, Report]]], None]

    _timer: asyncio.TimerHandle | None = field(default=None, init=False)
    """Fires at the next scan of the running tasks. None if none is planned."""
    _is_slow: bool = field(default=False, init=False)  # whether the next scan may be far off
    _due_ns: int = field(default=0, init=False)  # of the next scan
    _weighing: asyncio.TimerHandle | None = field(default=None, init=False)
    """Fires at the next look at the processes' memory. None if none is planned."""

    def stop(self) -> None:
        for timer in (self._timer, self._weighing):
            if timer is not None:
                timer.cancel()

    def watch(self, slot: Slot) -> None:
        """Call it when the slot has got work. From then on the processes are looked at until all work has ended."""
        if self._timer is None or (self._is_slow and slot.kind == ISOLATED and slot.tasks > 1):
            self._scan_in(SCAN_S_MIN)
        if self._weighing is None and self._memory_bytes_max:
            self._weighing = asyncio.get_running_loop().call_later(SCAN_S, self._weigh)

    def scan_soon(self) -> None:
        """Looks as soon as the event loop runs again, because a task must be stopped."""
        self._scan_in(0)

    def _scan_in(self, wait_s: float) -> None:
        now_ns = time.clock_gettime_ns(BOOT_CLOCK)
        if self._timer is not None:
            if now_ns - self._due_ns > PAUSE_NS:
                return  # the scan that is overdue must notice the pause
            self._timer.cancel()
        self._due_ns = now_ns + int(wait_s * 1e9)
        self._is_slow = wait_s > SCAN_S_MIN
        self._timer = asyncio.get_running_loop().call_later(wait_s, self._scan_all)

    def _weigh(self) -> None:
        """Looks for processes that use too much memory. Also checks idle ones, because short tasks may have made
        them grow."""
        self._weighing = None
        waits_s = []
        is_busy = any(slot.handed for slot in self._slots())
        for slot in self._slots():
            if slot.process is None or slot.memory is None or not (slot.handed or slot.ready):
                continue
            rss = rss_bytes(slot.process.pid)
            waits_s.append(slot.memory.next_scan_s(rss))
            declared = max((each.info.memory_bytes for each in slot.handed.values()), default=0)
            size = slot.memory.judge(
                rss, declared if slot.is_single else 0, asyncio.get_running_loop().time()
            )
            bound = f"memory_bytes_max={self._memory_bytes_max}"
            if size is Size.KILL:
                slot.process.kill(f"{rss} bytes resident exceed {bound}", "memory")
            elif is_busy and slot.rules.start_together and not slot.memory.kills:
                continue  # its successor must not start beside a task
            elif size is not Size.FITS and not slot.retiring:
                slot.ailing = slot.ailing or f"{rss} bytes resident come near {bound}"
                self._retire(slot, size is Size.NEAR and bool(slot.handed))
                if self._timer is None:
                    self._scan_in(SCAN_S_MIN)
        if is_busy:
            self._weighing = asyncio.get_running_loop().call_later(min(waits_s, default=SCAN_S), self._weigh)

    def _scan_all(self) -> None:
        """Looks for tasks that have exceeded their time limit, and ends processes that have retired."""
        self._timer = None
        now_ns = time.clock_gettime_ns(BOOT_CLOCK)
        if (pause_ns := now_ns - self._due_ns) > PAUSE_NS:
            for slot in self._slots():
                slot.excuse_pause(self._due_ns, pause_ns)
        wait_s = SCAN_S_MAX
        for slot in self._slots():
            if slot.process is None or not (slot.handed or slot.retiring):
                continue
            wait_s = min(wait_s, slot.kill_at_deadline(now_ns), self._scan_slot(slot, slot.process, now_ns))
            if slot.retiring or (slot.kind == ISOLATED and slot.tasks > 1):
                wait_s = SCAN_S_MIN
            for handed in slot.handed.values():
                if handed.stopped:
                    wait_s = SCAN_S_MIN
                elif handed.work.ttr_ms:
                    wait_s = min(wait_s, handed.work.ttr_ms / 1000 / SCANS_PER_TTR)
        if any(slot.handed or slot.retiring for slot in self._slots()):
            self._scan_in(max(SCAN_S_MIN, wait_s))

    def _scan_slot(self, slot: Slot, process: WorkerProcess, now_ns: int) -> float:
        """Returns after how many seconds the next running task exceeds its time limit."""
        found = slot.scan(now_ns)
        for cell, started_ns in found.to_cancel:
            process.send(CancelTask(cell, started_ns))
        # If the process was killed and is still here, its reaper waits for a program that cannot be killed (it
        # runs under sudo, or hangs in the kernel).
        slot.ailing = slot.ailing or process.killed_why
        # A task that is handed over cannot be taken back, and behind one without a time limit it might never start.
        if slot.held_up_by and (slot.tasks > 1 or any(slot.without_limit())):
            slot.ailing = slot.ailing or slot.held_up_by
        if found.is_blocked and slot.kind == ISOLATED:
            if reports := slot.recall(process.pid):
                self._on_dead(slot, reports)
        elif found.is_blocked:
            slot.ailing = slot.ailing or "other tasks wait behind a slow one"
        hung = sum(handed.hung() for handed in slot.handed.values())
        is_busy = found.in_time > (found.in_vain if hung else 0)
        if slot.retiring:
            # Its lease was taken away at an earlier look, so no task can have started since.
            if slot.is_single and slot.tasks > 1:
                self._on_dead(slot, list(slot.not_started(process.pid)))
            slot.quiet_scans = 0 if is_busy else slot.quiet_scans + 1
            nothing_else = hung == slot.tasks and not found.interrupted
            if hung and found.is_silent:
                process.kill(f"{slot.ailing}, and lets no other task of its process run", "ttr")
            # Give ended tasks some time to be reported, because their results would be lost, and give interrupted
            # tasks some time to clean up.
            if slot.quiet_scans and (
                nothing_else or (hung and slot.is_single) or slot.quiet_scans * SCAN_S_MIN > LAST_MESSAGES_S
            ):
                process.kill(slot.ailing, "ttr" if hung else "")
        elif slot.ailing:
            self._retire(slot, is_busy)
        return found.next_s
