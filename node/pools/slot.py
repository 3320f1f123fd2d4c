"""A worker slot: a journal, and the process that writes it now. The next process takes the journal over.

A process is drained (``retiring``) when a task in it has exceeded its time limit, or when it uses too much memory.
Then no more tasks start in it, and it is killed when its other tasks have ended. If it were killed at once, all
its tasks would be in doubt, and for most handlers each of them would need a check or a person.

A process for isolated tasks gets one Work at a time, which may hold several quick tasks. If one is slow, the
node takes the others back (``recalled``): it takes the lease away, and then reports those that have not started.
The process stays, and gets the lease again when it has given up the same tasks.

The journal is shared memory. It has a *record* for each Work, with a *state byte* for each task; a *cell* for each
running task, with its start time; and a *pulse*, which the process renews while Python runs in it. A task's
*position* is its index in its Work.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Iterator

import msgspec

from oncekeeper.dedup.ids import TaskId
from oncekeeper.node.pools.events import Frozen
from oncekeeper.node.pools.handed import UNTOLD, Handed
from oncekeeper.node.pools.memory_bound import MemoryBound
from oncekeeper.node.pools.process import WorkerProcess
from oncekeeper.node.pools.unreported import ProcessFacts, unreported_parts
from oncekeeper.worker.frames import ProcessRules
from oncekeeper.worker.messages import (
    APART,
    COMPUTING,
    Ended,
    Report,
    ttr_text,
)
from oncekeeper.worker.room import ROOM_MIN
from oncekeeper.worker.work_journal import RUN_OUT, SOME_POSITION, Journal, State

SILENT_NS = 5_000_000_000
SILENT_COMPUTED_NS = 2_000_000_000
"""A process counts as silent if it has had no pulse for SILENT_NS, and has used this much processor time since.
One that has used less may only be waiting for a processor."""
MUTE_NS = 30_000_000_000
"""After so long without a pulse it counts as silent in any case, because a library may also wait with the lock.
A process is also replaced if it has been idle for so long, although it has tasks."""
SLOW_NS = 1_000_000_000
"""A process that runs one task at a time counts as blocked if other tasks wait behind one that runs this long."""
HOLDS_LOCK = "one of its tasks holds Python's interpreter lock"
BLOCKS_LOOP = "one of its async tasks blocks the event loop"
STARTS_NOTHING = "it neither runs nor reports the tasks that it has got"
RECALL_NS = 50_000_000
"""Isolated tasks are recalled if they wait behind one that runs this long."""
GRACE_OVER = "the cluster was out of reach for longer than one of its tasks may run on (grace_ms)"
ISOLATED = "isolated"


class Scan(msgspec.Struct):
    """What a scan at one process has found."""

    in_time: int = 0  # running tasks that have not exceeded their time limit
    in_vain: int = 0  # those of them that cannot go on, because another task holds up the process
    next_s: float = math.inf  # until one of them exceeds it
    cancelled: int = 0  # coroutines that have exceeded it, and still run
    interrupted: int = 0  # coroutines and threads that were told to stop, and still run
    to_cancel: list[tuple[int, int]] = []  # those that must be cancelled now: (cell, start time)
    is_silent: bool = False
    """A task keeps Python's interpreter lock, so no other task of its process can go on."""
    is_stalled: bool = False
    """A coroutine blocks the event loop, so no other one can go on, and nothing is reported."""
    is_blocked: bool = False
    """The process runs one task at a time, and other tasks have waited behind that task for too long."""


class Slot:
    def __init__(self, kind: str, journal: Journal) -> None:
        self.kind = kind
        self.is_single = kind not in ("io", COMPUTING, APART)  # whether its process has no threads for tasks
        self.is_shared = kind in ("io", COMPUTING)  # whether several tasks run in its process at once
        self.room_min = 1 if kind in (COMPUTING, APART) else ROOM_MIN
        """How many synchronous tasks a new process may run at once, before it has told more."""
        self.was_held_up = False  # whether a task has kept the others in its process from going on
        self.held_up_by = ""  # how one did that at the last scan; "": none did
        self.idle_since_ns = 0
        """Since when its process has had tasks, and has neither run nor reported one; 0: that is not so. It may be
        stopped, or blocked by something that is no task, such as a coroutine that a handler has left behind."""
        self.idle_ns = 0  # how long that had lasted at the last scan
        self.is_spare = False  # its process was told to end, because it is not needed
        self.journal = journal
        self.process: WorkerProcess | None = None
        """None between the end of one process and the start of the next."""
        self.greeted = False  # whether its process has said hello
        self.ready = False  # whether its process takes work
        self.failures = 0  # starts in a row after which no task could run
        self.has_run = False  # whether a task has run in its process
        self.refused = 0  # reports in a row that say only that tasks have not started
        self.timer: asyncio.TimerHandle | None = None
        """Kills a process that does not say hello in time, or starts the next one after a pause."""
        self.memory: MemoryBound | None = None  # of its process; None: it has none, or has not said hello
        self.rules = ProcessRules()
        """What its process has asked for when it said hello."""
        self.ailing = ""  # why its process must be replaced; "": it need not be
        self.retiring = False
        """Whether no more tasks may start in its process, which is killed when its tasks have ended."""
        self.is_recalling = False  # whether no task may start in its process, until that has ended its Work
        self.recalled = 0  # the Work whose recalled tasks the process has not given up yet; 0: none
        self.quiet_scans = 0  # scans in a row that found only tasks that have exceeded their time limit
        self.room = 0  # how many synchronous tasks may run at once in its process
        self.threads = 0  # App(threads=...), as its process has told it; 0: no limit
        self.threads_most = 0  # the most threads that its process ever runs tasks on
        self.share = 0  # how many of ``threads`` its process may use now; 0: it was not told
        self.tasks = 0  # handed over and not reported
        self.coroutines = 0  # how many of these run on the event loop
        self.woke_ns = 0  # the end of the last pause; older pulses say nothing about the tasks
        self.paused_ns: dict[int, int] = {}  # by the start time of a running task: see ``excuse_pause``
        self.handed: dict[int, Handed] = {}  # by Work number: those with unreported tasks

    def _running(self) -> Iterator[tuple[int, int, Handed, int]]:
        """Yields for each running task its cell, when it began, its Work, and the position that the cell names."""
        entries = {handed.record.entry: handed for handed in self.handed.values()}
        cells = self.journal.cells[:2] if self.is_single else self.journal.cells
        words = cells.tolist()
        for at in [2 * cell for cell, started_ns in enumerate(words[::2]) if started_ns]:
            handed = entries.get(words[at + 1] >> 32)
            # Read the start time again, because the worker may have begun the next task between the two reads.
            if handed is None or cells[at] != words[at]:
                continue
            position = words[at + 1] & 0xFFFFFFFF
            # A program that is not ours may write any position.
            yield at // 2, words[at], handed, position if position < len(handed.told) else SOME_POSITION

    def without_limit(self) -> Iterator[tuple[Handed, int, int]]:
        """Yields for each running task that has no time limit its Work, its position, and when it began."""
        if self.process is None or all(handed.work.ttr_ms for handed in self.handed.values()):
            return
        for _, started_ns, handed, named in self._running():
            position = handed.running_at(named)
            if not handed.work.ttr_ms and position >= 0 and position not in handed.timed_out:
                yield handed, position, started_ns

    def frozen(self) -> Frozen | None:
        """Returns the tasks of the process, if one of them keeps others from going on, or if it starts none."""
        if self.process is None:
            return None
        if self.idle_ns > SILENT_NS and (tasks := self._untold_tasks()):
            return Frozen(self.process.pid, STARTS_NOTHING, self.idle_since_ns, tasks, ())
        if not self.held_up_by or self.tasks < 2:
            return None
        suspects = [
            (handed.work.handler, task)
            for _, _, handed, named in self._running()
            if (handed.is_on_loop or self.held_up_by == HOLDS_LOCK) and (at := handed.running_at(named)) >= 0
            for task in handed.work.ids.part(at, 1)
        ]
        if not suspects:
            return None
        turn_ns = self.journal.pulse[2]
        return Frozen(self.process.pid, self.held_up_by, turn_ns, self._untold_tasks(), tuple(suspects))

    def _untold_tasks(self) -> frozenset[TaskId]:
        return frozenset(
            task
            for handed in self.handed.values()
            for task, told in zip(handed.work.ids, handed.told, strict=False)
            if told == UNTOLD
        )

    @property
    def is_unresponsive(self) -> bool:
        return self.idle_ns > MUTE_NS

    def end_idleness(self) -> None:
        self.idle_since_ns = self.idle_ns = 0

    def _time_idleness(self, now_ns: int, is_running: bool) -> None:
        # A program that is not ours has no pulse, and may write no cells. In our own, a state byte also stays
        # "started" when a task has ended in doubt.
        has_pulse = bool(self.journal.pulse[0])
        is_at_work = (each.storing if has_pulse else each.has_unfinished() for each in self.handed.values())
        if is_running or not self.handed or any(is_at_work):
            self.end_idleness()
            return
        self.idle_since_ns = self.idle_since_ns or now_ns
        self.idle_ns = now_ns - max(self.idle_since_ns, self.woke_ns)
        # If it has never finished a task, the application's start may be at fault, and the next process would be no
        # better. So it stays, and a person is told, unless a deploy has brought other code.
        if self.is_unresponsive and (self.has_run or self.is_spare):
            self.ailing = self.ailing or STARTS_NOTHING

    @property
    def may_take_effect(self) -> bool:
        """Whether a handler runs in its process, or may start there."""
        return any(self.journal.may_take_effect(handed.record) for handed in self.handed.values())

    def kill_at_deadline(self, now_ns: int) -> float:
        """Does what the reaper does, which may be paused. Returns the seconds that are left; 0 after a kill."""
        if self.process is None or not self.handed:
            return math.inf
        if not (left_ns := self.journal.time_left_ns(now_ns)):
            self.process.kill(GRACE_OVER, "fenced")
        return left_ns / 1e9

    def resume_suspended(self, is_claimed: Callable[[TaskId, int], bool]) -> None:
        """As ``WorkerPools.resume_suspended``."""
        for handed in self.handed.values():
            for position in self.journal.suspended(handed.record):
                (task_id,) = handed.work.ids.part(position, 1)
                if is_claimed(task_id, handed.work.fence):
                    self.journal.resume(handed.record, position)
                elif self.process is not None:
                    self.process.kill(GRACE_OVER, "fenced")

    def excuse_pause(self, began_ns: int, pause_ns: int) -> None:
        """Gives the running tasks that had started before a pause that much more time to run."""
        starts = (started_ns for _, started_ns, _, _ in self._running() if started_ns <= began_ns)
        self.woke_ns = began_ns + pause_ns
        self.paused_ns = {each: self.paused_ns.get(each, 0) + pause_ns for each in starts}

    def scan(self, now_ns: int) -> Scan:
        """Finds the running tasks, and marks those that have exceeded their time limit."""
        found = Scan()
        is_running = False
        on_loop = 0
        for cell, started_ns, handed, position in self._running():
            is_running = True
            is_stopped = bool(handed.stopped) and handed.is_stopped(position)
            ran_ns = now_ns - started_ns - self.paused_ns.get(started_ns, 0)
            ttr_ms = (
                0 if handed.storing and handed.running_at(position) in handed.storing else handed.work.ttr_ms
            )
            in_time = started_ns != RUN_OUT and (not ttr_ms or ran_ns <= ttr_ms * 1_000_000)
            if in_time and not is_stopped:
                found.in_time += 1
                on_loop += handed.is_on_loop
                if ttr_ms:
                    left_s = ttr_ms / 1000 - ran_ns / 1e9
                    found.next_s = min(found.next_s, left_s)
                continue
            self.ailing = f"{handed.work.handler} outran {ttr_text(handed.work.ttr_ms)}"
            if is_stopped:
                self.ailing = f"a task of {handed.work.handler} was stopped"
            if handed.info.is_async:
                found.cancelled += 1
            found.interrupted += not self.is_single
            if not self.is_single and position not in handed.timed_out:
                found.to_cancel.append((cell, started_ns))
            handed.timed_out.update(range(len(handed.told)) if position == SOME_POSITION else (position,))
        slow_ns = RECALL_NS if self.kind == ISOLATED else SLOW_NS
        found.is_blocked = self.is_single and self.tasks > 1 and 0 < self.journal.cells[0] < now_ns - slow_ns
        found.is_silent = is_running and not self.is_single and self._is_silent(now_ns)
        beat_ns, _, turn_ns = self.journal.pulse
        found.is_stalled = (on_loop or found.cancelled) > 0 and beat_ns - max(
            turn_ns, self.woke_ns
        ) > SILENT_NS
        found.in_vain = found.in_time if found.is_silent else on_loop if found.is_stalled else 0
        self.held_up_by = HOLDS_LOCK if found.is_silent else BLOCKS_LOOP if found.is_stalled else ""
        self.was_held_up |= bool(self.held_up_by)
        self._time_idleness(now_ns, is_running)
        return found

    def _is_silent(self, now_ns: int) -> bool:
        beat_ns, computed_ns, _ = self.journal.pulse
        if not beat_ns or now_ns - max(beat_ns, self.woke_ns) < SILENT_NS or self.process is None:
            return False  # 0: a program that is not ours, which has no pulse
        if now_ns - beat_ns > MUTE_NS:
            return True
        try:
            clock = ~self.process.pid << 3 | 2  # clock_getcpuclockid(3) of Linux, for another process
            return time.clock_gettime_ns(clock) - computed_ns > SILENT_COMPUTED_NS
        except OSError:
            return False  # the process has ended

    def last_words(self, pid: int, why: str, is_by_node: bool = False) -> Iterator[tuple[Handed, Report]]:
        """Makes reports for the tasks that a dead process did not report, from its state bytes in the journal.

        ``is_by_node``: it was killed because the node stops, or has lost its lease."""
        now_ms = time.time_ns() // 1_000_000
        process = ProcessFacts(
            why=why,
            is_by_node=is_by_node,
            is_single=self.is_single,
            is_shared=self.is_shared,
            was_held_up=self.was_held_up,
            rules=self.rules,
        )
        for handed in list(self.handed.values()):
            parts = tuple(unreported_parts(handed, process))
            # The state bytes do not tell when the tasks started, so start and run time are reported as unknown.
            yield handed, Report(handed.work.number, parts, 0, now_ms, 0, pid)

    def not_started(self, pid: int) -> Iterator[tuple[Handed, Report]]:
        """Makes reports for the tasks that have not started, in a process that runs one at a time. Yields nothing
        if one of them may still start.

        Call it only if the lease was taken away at an earlier scan. If a task is running now, the process reads the
        lease before it starts the next one. But a process that was paused between two tasks may have read the lease
        already. There are two signs of that state: the last state byte says how a task ended, or (if that task is
        in doubt) the cell is empty."""
        started_ns, location = self.journal.cells[:2]
        running = next((each for each in self.handed.values() if each.record.entry == location >> 32), None)
        if not started_ns or running is None:
            return
        if bytes(running.record.states).rstrip(bytes((State.NOT_STARTED,)))[-1:] != bytes((State.STARTED,)):
            return
        for handed, report in self.last_words(pid, self.ailing or "it waited behind a slow task"):
            if parts := tuple(part for part in report.parts if part.ended is Ended.NOT_STARTED):
                yield handed, msgspec.structs.replace(report, parts=parts)

    def recall(self, pid: int) -> list[tuple[Handed, Report]]:
        """Call it at each scan at which the process is blocked. Returns the reports of the recalled tasks."""
        if not self.is_recalling:
            self.is_recalling = True
            self.journal.forbid_starts()
            return []
        reports = list(self.not_started(pid))
        for handed, _ in reports:
            self.recalled = handed.work.number
        return reports

    def without_recalled(self, report: Report) -> Report:
        """Returns a report of the process without the tasks that ``recall`` has reported already."""
        if report.number != self.recalled or report.parts[-1].ended is not Ended.NOT_STARTED:
            return report
        self.recalled = 0
        return msgspec.structs.replace(report, parts=report.parts[:-1])
