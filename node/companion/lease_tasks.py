"""The tasks that Celery's worker has under one lease. To the agent (node/agent/), this is its pools.

A record stays in the journal until the ledger has closed its claim. So if the companion is killed, an open claim
without a record has never started (left_journals.py).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection
from contextlib import suppress

from attrs import define, field
from msgspec.structs import replace

from oncekeeper.context import TaskProgress
from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.node.companion.ticket_desk import POLL_S, HeldTask, TicketDesk
from oncekeeper.node.pools.events import AtWork
from oncekeeper.node.pools.joined_reports import joined
from oncekeeper.node.pools.outbox_questions import OutboxQuestions
from oncekeeper.node.pools.slot import ISOLATED
from oncekeeper.worker.messages import APART, Culprit, Ended, HandlerInfo, Mode, Part, Report, Work
from oncekeeper.worker.work_journal import ENTRY_COUNT, Record

STOPPED = "Celery's worker stopped"
RECORDS_A_RENEWAL = ENTRY_COUNT // 8

_log = logging.getLogger("oncekeeper.companion")


@define(eq=False, slots=False)
class LeaseTasks:
    """``keep_lease`` stores the lease's name. ``renew`` asks for a renewal, which tells which claims are closed."""

    handlers: dict[str, HandlerInfo]
    source: str
    _desk: TicketDesk
    _on_reports: Callable[[list[Report]], None]
    _keep_lease: Callable[[], None]
    _renew: Callable[[], None]

    lease_ns = 0
    outbox: OutboxQuestions[None] = field(
        factory=lambda: OutboxQuestions(lambda: None, lambda _: None, lambda: False), init=False
    )
    tasks: dict[HeldTask, None] = field(factory=dict, init=False)
    _records: list[tuple[int, Record]] = field(factory=list, init=False)  # with their fences
    _reports: list[Report] = field(factory=list, init=False)
    _unstoppable: set[HeldTask] = field(factory=set, init=False)

    async def start(self) -> None:
        """Celery starts the processes."""

    async def stop(self, grace_s: float) -> None:
        self.return_waiting(STOPPED)
        with suppress(TimeoutError):
            await asyncio.wait_for(self._until_reported(), grace_s)
        self.kill_all(STOPPED)
        await self._until_reported()

    async def _until_reported(self) -> None:
        while self.tasks or self._reports:
            await asyncio.sleep(POLL_S)

    def slots(self, kind: str) -> int:
        return self._desk.capacity.slots

    def rooms(self) -> dict[str, int]:
        if not self.lease_ns:
            return {}  # nobody could testify for a lease whose name is not stored yet
        # Nodes that host the same application may have declared its handlers for threads.
        return dict.fromkeys((ISOLATED, APART, "io"), self._desk.capacity.slots)

    def set_lease(self, until_ns: int) -> None:
        self._keep_lease()
        self.lease_ns = until_ns
        for task in list(self.tasks):
            self._desk.renew(task)

    def submit(self, work: Work) -> None:
        count = len(work.bodies)
        if (record := self._desk.journal.put(work.mode, work.fence, work.ids, count)) is None:
            part = Part(0, count, Ended.NOT_STARTED, None, "the worker's journal is full")
            self._tell(Report(work.number, (part,), 0, 0, 0, 0))
            return
        self._records.append((work.fence, record))
        if not len(self._records) % RECORDS_A_RENEWAL:
            self._renew()
        for at, body in enumerate(work.bodies):
            one = replace(
                work,
                ids=work.ids.part(at, 1),
                bodies=(body,),
                traceparents=work.traceparents[at : at + 1],
                run_keys=work.run_keys[at : at + 1],
            )
            task = HeldTask(self, one, at, record.states_at + at)
            self.tasks[task] = None
            self._desk.add(task)

    def ended(self, task: HeldTask, report: Report) -> None:
        del self.tasks[task]
        self._unstoppable.discard(task)
        self._tell(report)

    def _tell(self, report: Report) -> None:
        if not self._reports:
            asyncio.get_running_loop().call_soon(self._tell_all)
        self._reports.append(report)

    def _tell_all(self) -> None:
        reports = self._reports
        self._reports = []
        self._on_reports(joined(sorted(reports, key=lambda each: (each.number, each.parts[0].at))))

    def release(self, number: int, at: int, count: int) -> None:
        """Frees nothing, because the ledger does not know of the report yet."""

    def forget_doubts(self, open_fences: Callable[[], set[int]]) -> None:
        self._keep_lease()  # no record of the stored lease may be missing
        needed = open_fences() | {task.work.fence for task in self.tasks}
        for fence, record in self._records:
            if fence not in needed:
                self._desk.journal.free(record)
        self._records = [each for each in self._records if each[0] in needed]

    def return_waiting(self, why: str) -> None:
        for task in list(reversed(self.tasks)):  # or the last ones would get the rows of the first
            self._desk.recall(task, why)

    def kill_all(self, why: str, spares_ended: bool = False) -> None:
        for task in list(reversed(self.tasks)):
            if not (spares_ended and self._desk.has_code_ended(task)):
                self._desk.kill(task, why)
        self.lease_ns = 0

    def withhold(self, task_ids: Collection[TaskId]) -> None:
        for task in [task for task in self.tasks if any(each in task.work.ids for each in task_ids)]:
            if task.work.mode is Mode.RUN:
                self._desk.recall(task, "it was cancelled")

    def stop_task(self, task_id: TaskId) -> None:
        for task in [task for task in self.tasks if task_id in task.work.ids]:
            self._desk.recall(task, "it was cancelled")
            if task.is_ending:
                continue
            if not self._desk.runs_in_worker(task):
                self._desk.kill(task, "stopped while it ran", Culprit.ITSELF)
            elif task not in self._unstoppable:
                self._unstoppable.add(task)
                _log.warning(
                    "task %s was cancelled, but runs on: only the pool prefork can stop it", id_text(task_id)
                )

    def progress(self, task_id: TaskId) -> TaskProgress | None:
        return None  # Celery's tasks tell theirs to the result backend

    def at_work(self) -> AtWork:
        return self._desk.hangs.at_work(self.tasks)
