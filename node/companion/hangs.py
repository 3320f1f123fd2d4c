"""Finds the tasks that Celery's worker does not start or does not end, so that a person is told
(node/remote/worker_watch.py).

The companion keeps the lease while Celery's main process is blocked, so no other part would notice them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Protocol

from oncekeeper.dedup.ids import TaskId
from oncekeeper.node.pools.events import AtWork, Frozen
from oncekeeper.node.pools.run_times import RunTimes
from oncekeeper.node.pools.slot import SILENT_NS, STARTS_NOTHING
from oncekeeper.worker.companion_frames import TaskEnded
from oncekeeper.worker.messages import Ended, Mode, Work


class TaskAtCelery(Protocol):
    work: Work  # of this task alone


class Hangs:
    """``worker``: the pid of Celery's main process. All times are of CLOCK_BOOTTIME."""

    def __init__(self, worker: int) -> None:
        self._worker = worker
        self._run_times = RunTimes()
        self._looked_ns = 0
        self._running: dict[TaskAtCelery, int] = {}
        """The tasks that were in a process of the pool at the last look, each with the first such look."""
        self._idle_since_ns: int | None = None
        """Since this look the worker has had tasks, and none was in a process of its pool. None: it is not so."""

    def saw(self, running: Iterable[TaskAtCelery], is_idle: bool, now_ns: int) -> None:
        self._looked_ns = now_ns
        self._running = {task: self._running.get(task, now_ns) for task in running}
        self._idle_since_ns = (self._idle_since_ns or now_ns) if is_idle else None

    def went_on(self) -> None:
        """The worker was not idle since the last look, or has a good reason to be."""
        self._idle_since_ns = None

    def ended(self, work: Work, told: TaskEnded) -> None:
        self.went_on()
        if work.mode is Mode.RUN and told.started_ms and told.part and told.part.ended is Ended.DONE:
            self._run_times.succeeded(work.handler, told.busy_us)

    def at_work(self, tasks: Collection[TaskAtCelery]) -> AtWork:
        """``tasks``: those of one lease."""
        overdue: dict[str, list[TaskId]] = {}
        lengthy = []
        for task in tasks:
            work = task.work
            (task_id,) = work.ids
            running_us = (self._looked_ns - self._running.get(task, self._looked_ns)) // 1000
            if not work.ttr_ms:
                if found := self._run_times.if_lengthy(work.handler, task_id, running_us):
                    lengthy.append(found)
            elif running_us > work.ttr_ms * 1000:
                overdue.setdefault(work.handler, []).append(task_id)
        frozen = []
        if tasks and self._idle_since_ns and self._looked_ns - self._idle_since_ns > SILENT_NS:
            ids = frozenset(task_id for task in tasks for task_id in task.work.ids)
            frozen.append(Frozen(self._worker, STARTS_NOTHING, self._idle_since_ns, ids, ()))
        handlers = frozenset(task.work.handler for task in tasks)
        return AtWork(handlers, overdue, tuple(lengthy), frozen=tuple(frozen))
