"""The settings of the worker pools, the events that they report to the node, and their statistics.

``kind`` is the kind of a worker process, such as "io", "cpu" or "isolated". A ``lane`` is a group of slots for
which tasks are claimed; most have the name of a kind.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections.abc import Sequence
from typing import assert_never

import msgspec

from oncekeeper.context import TaskProgress
from oncekeeper.dedup.ids import TaskId
from oncekeeper.worker.messages import Ended, Part, RecentMean
from oncekeeper.worker.output import PrintedLine
from oncekeeper.worker.work_journal import COROUTINE_CELLS, THREAD_CELLS

_log = logging.getLogger("oncekeeper.node")

FAULTS = frozenset({Ended.RAISED, Ended.INVALID, Ended.CRASHED, Ended.TIMED_OUT})


class WorkerStartError(Exception):
    """The application cannot be loaded; the text has the error's line and a shortened traceback."""


class PoolSettings(msgspec.Struct, frozen=True):
    cpu_workers: int = 2  # processes; started only if there is a CPU handler
    isolated_workers: int = 8  # processes at most; one if there is an isolated handler, others on demand
    io_workers: int = 1  # processes; at least one: it validates bodies and runs checks
    io_threads: int = 128  # at most, in each I/O process (worker/room.py)
    async_tasks_max: int = 1024  # coroutines at a time in each I/O process
    memory_bytes_max: int = 1 << 30  # resident, of one worker process; 0: unlimited
    worker_start_ms_max: int = 600_000
    """How long a process may take to load the application."""
    restart_delay_s: float = 0.2
    """The pause after a failed start. It doubles each time, up to ``restart_delay_s_max``."""
    restart_delay_s_max: float = 10.0
    journal_bytes: int = 4 * 1024 * 1024
    """The size of the work journal of an I/O or CPU process."""
    umask: int = -1  # of the processes; -1: the node's own
    program: str = ""  # runs in place of the worker in Python; relative to the application's folder
    node: str = ""  # the node's name, which workers tell the application
    is_remote: bool = False  # whether the pools are those of a remote worker

    @property
    def threads(self) -> int:
        """The most threads of all I/O processes together."""
        return self.io_workers * self.io_threads

    @property
    def why_stopped(self) -> str:
        return "the remote worker stopped" if self.is_remote else "the node stopped"

    def __post_init__(self) -> None:
        for name, low, high in (
            ("cpu_workers", 0, 512),
            ("isolated_workers", 1, 512),
            ("io_workers", 1, 64),
            ("io_threads", 1, THREAD_CELLS),
            ("async_tasks_max", 1, COROUTINE_CELLS),
        ):
            value = getattr(self, name)
            if not low <= value <= high:
                raise ValueError(f"{name}={value} must be from {low} to {high}")


class WorkerStarted(msgspec.Struct, frozen=True):
    pid: int
    kind: str


KILLED_FOR = ("ttr", "memory", "fenced", "crashed")
"""Why a worker ended: a task exceeded its time limit, the process took too much memory, the node lost its lease,
or nobody killed it."""


class WorkerEnded(msgspec.Struct, frozen=True):
    pid: int
    kind: str
    why: str
    in_doubt: int  # tasks that were running, or whose end is unknown
    killed_for: str = ""  # one of KILLED_FOR; empty: it ended as it should


class WorkerFailed(msgspec.Struct, frozen=True):
    """The worker ended before it could run a task. Another one is started after ``retry_s``."""

    kind: str
    error: str
    retry_s: float


class Printed(msgspec.Struct, frozen=True):
    """A worker has printed or logged this line."""

    pid: int
    kind: str
    line: PrintedLine


class RoomChanged(msgspec.Struct, frozen=True):
    """``slots`` tasks of a lane can run at once now."""

    slots: int
    lane: str = "io"
    keeps_spare: bool = True
    """False if the application has chosen this number, and long tasks may take all of it."""


class HandlerMoved(msgspec.Struct, frozen=True):
    """The tasks of a handler go to the processes for handlers that compute now, or no longer."""

    handler: str
    computes: bool


class HandlersChanged(msgspec.Struct, frozen=True):
    """New workers run other code than those before."""


PoolEvent = (
    WorkerStarted | WorkerEnded | WorkerFailed | Printed | RoomChanged | HandlerMoved | HandlersChanged
)


def log_event(event: PoolEvent, *, stopping: bool) -> None:
    """Writes the event to the node's log. While the node is stopping, the end of a worker is no warning."""
    match event:
        case Printed(pid, _, line):
            about = {"worker": pid, "logger": line.logger, "exception": line.exception}
            about |= {"task": line.task, "handler": line.handler, "attempt": line.attempt}
            _log.log(line.level, "%s", line.text, extra={"about": about})
        case WorkerStarted(pid, kind):
            _log.info("worker process %d started (%s)", pid, kind)
        case WorkerEnded(pid, kind, why, in_doubt, _):
            level = logging.INFO if stopping and not in_doubt else logging.WARNING
            _log.log(level, "worker process %d ended (%s): %s; tasks in doubt: %d", pid, kind, why, in_doubt)
        case WorkerFailed(kind, error, retry_s):
            _log.error("a worker process could not start (%s), again in %.1f s: %s", kind, retry_s, error)
        case RoomChanged(slots, lane):
            _log.debug("up to %d tasks can run at once now (%s)", slots, lane)
        case HandlerMoved(handler, True):
            _log.warning(
                "%s has turned out to compute, so its tasks run in other processes from now on. These have "
                'module-level objects of their own. If it needs those of the other handlers, declare kind="io"',
                handler,
            )
        case HandlerMoved(handler, _):
            _log.info("%s no longer computes, so its tasks run beside the other I/O handlers again", handler)
        case HandlersChanged():
            _log.info("new workers run the new code, and the old ones finish their tasks")
        case _:
            assert_never(event)


class Histogram:
    """Counts durations by size, for people (node/telemetry/metrics.py)."""

    __slots__ = ("counts", "sum_s")
    LIMITS_S = (0.0001, 0.0005, 0.002, 0.01, 0.05, 0.2, 1.0, 5.0, 30.0, 300.0, 3600.0)

    def __init__(self) -> None:
        self.counts = [0] * (len(self.LIMITS_S) + 1)  # the last one: longer than all limits
        self.sum_s = 0.0
        """The sum of all durations."""

    def add(self, duration_s: float, times: int = 1) -> None:
        self.counts[bisect_left(self.LIMITS_S, duration_s)] += times
        self.sum_s += duration_s * times


class HandlerStats(msgspec.Struct):
    tasks: int = 0
    """How many of the handler's tasks have run here."""
    errors: int = 0
    """How many of them have failed, crashed or timed out."""
    run_us: float = 0.0  # of a task, on average
    killed: int = 0  # at their time limit
    durations: Histogram = msgspec.field(default_factory=Histogram)
    _run_us: RecentMean = msgspec.field(default_factory=RecentMean)
    """Computes ``run_us`` from the recent tasks."""

    def add_parts(self, parts: Sequence[Part], busy_us: int) -> None:
        """Counts the tasks of one report."""
        if ran := sum(part.count for part in parts if part.ended is not Ended.NOT_STARTED):
            errors = sum(part.count for part in parts if part.ended in FAULTS)
            self.add(ran, errors, sum(part.count for part in parts if part.ended is Ended.TIMED_OUT), busy_us)

    def add(self, tasks: int, errors: int, killed: int, busy_us: int) -> None:
        if busy_us:  # 0: the worker died, so it is unknown how long its tasks took
            self.run_us = self._run_us.add(tasks, busy_us)
            self.durations.add(busy_us / tasks / 1e6, tasks)
        self.tasks += tasks
        self.errors += errors
        self.killed += killed


class WorkerStats(msgspec.Struct, frozen=True):
    pid: int
    kind: str
    ready: bool
    """Whether it takes work."""
    tasks: int  # handed over and not reported
    rss_bytes: int
    """Its resident memory."""


class Lengthy(msgspec.Struct, frozen=True):
    """A task without a time limit that has been running for far longer than usual."""

    handler: str
    task: TaskId
    running_ms: int
    longest_us: int | None  # of the handler's tasks that have succeeded on this node; None: there are none
    progress: TaskProgress | None = None
    """What the task has last reported of its progress, if anything."""


class OftenStopped(msgspec.Struct, frozen=True):
    """A handler whose tasks were stopped at their time limit several times in the last hour."""

    handler: str
    task: TaskId  # the last of them
    tasks: int
    """How many different tasks were stopped."""
    times: int
    """How often that happened in all."""
    ttr_ms: int
    """The time limit of the last one."""


class Frozen(msgspec.Struct, frozen=True):
    """A process in which one task keeps the others from going on, or which runs none of its tasks."""

    pid: int
    how: str
    """What is wrong, in words for people."""
    turn_ns: int  # when it was last seen to go on; a new value means that it has moved
    tasks: frozenset[TaskId]  # all that it has got, and not reported
    suspects: tuple[
        tuple[str, TaskId], ...
    ]  # the handlers and ids of those that may be the cause; empty: none runs
    worker: str = ""  # the remote worker that has the process


class AwaitedItems(msgspec.Struct, frozen=True):
    """A step that waits for its items, which cannot be stored. No time limit ends that."""

    handler: str
    task: TaskId
    since_ns: int  # a new value means that it has got an answer in between
    trouble: str  # the last error


class AtWork(msgspec.Struct, frozen=True):
    """What the workers are doing, for the warnings about stuck tasks."""

    handlers: frozenset[str] = frozenset()
    """The handlers with tasks that a worker or a program has got, and that are within their time limit. Also the
    handlers whose tasks wait for a worker that is busy with such tasks."""
    overdue: dict[str, list[TaskId]] = {}
    """For each handler: the tasks that have outrun their time, and have not ended."""
    lengthy: tuple[Lengthy, ...] = ()
    often_stopped: tuple[OftenStopped, ...] = ()
    frozen: tuple[Frozen, ...] = ()
    awaited_items: tuple[AwaitedItems, ...] = ()


class PoolStats(msgspec.Struct, frozen=True):
    handlers: dict[str, HandlerStats]
    workers: tuple[WorkerStats, ...]
    queued: dict[str, int]  # tasks, by lane
    restarts: int
    """How many processes have ended without being told to, or were replaced."""
    doubts_dropped: bool  # there was no room for more evidence of tasks in doubt
