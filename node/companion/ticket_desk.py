"""Gives tasks to Celery's worker, each with a ticket (worker/tickets.py), and finds out how each has ended.

A task is reported only after its ticket was withdrawn. If a process still has the ticket, that process and its
programs are killed first. So no check and no second attempt runs beside a task.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import deque
from collections.abc import Callable
from typing import Protocol

import msgspec
from msgspec.structs import replace

from oncekeeper.host.systems import boot_ns
from oncekeeper.node.companion.hangs import Hangs
from oncekeeper.node.pools.slot import GRACE_OVER
from oncekeeper.node.pools.unreported import part_by_state
from oncekeeper.worker.companion_frames import Capacity, FromCompanion, TaskEnded, TaskHanded
from oncekeeper.worker.failures import STATE_BYTES
from oncekeeper.worker.held_up import BEHIND_SLOW
from oncekeeper.worker.lineage import Lineage
from oncekeeper.worker.messages import Culprit, Mode, Part, Report, Work
from oncekeeper.worker.tickets import CODE_ENDED, NEVER, ROWS, TaskTicket, TicketTable
from oncekeeper.worker.work_journal import Journal, State

LOOK_S = 1.0
WAITING_LOOK_S = 0.125
WAITING_LOOKS = 3
"""A task that still waits behind others at so many looks goes back, because other workers may be free."""
DEAD_LOOKS = 30
"""How long Celery has to notice that a process has died. It takes up to ``worker_lost_wait``."""
EXIT_S = 0.5
"""How long a process that Celery is ending may clean up."""
POLL_S = 0.02


class TaskOwner(Protocol):
    lease_ns: int

    def ended(self, task: HeldTask, report: Report) -> None: ...


class HeldTask(msgspec.Struct, eq=False):
    owner: TaskOwner
    work: Work  # of this task alone
    position: int  # in the Work as it came
    state_at: int
    ticket: TaskTicket | None = None
    may_start: bool = True
    is_ending: bool = False
    is_killed: bool = False
    waiting_looks: int = 0
    dead_looks: int = 0


class TicketDesk:
    """``worker``: the pid of Celery's main process."""

    def __init__(self, journal: Journal, worker: int, send: Callable[[FromCompanion], None]) -> None:
        self.journal = journal
        self.capacity = Capacity(1, 1)
        self.hangs = Hangs(worker)
        self._table = TicketTable(journal.path)
        self._worker = worker
        self._send = send
        self._rows = list(reversed(ROWS))
        self._numbers = itertools.count(1)
        self._waiting: deque[HeldTask] = deque()  # for a row
        self._handed: dict[int, HeldTask] = {}  # by ticket, the oldest first
        self._endings: set[asyncio.Task[None]] = set()

    @property
    def surplus(self) -> int:
        """How many tasks wait in the worker for a slot."""
        return len(self._handed) - self.capacity.slots

    def add(self, task: HeldTask) -> None:
        self._waiting.append(task)
        self._hand_over()

    def _hand_over(self) -> None:
        while self._waiting and self._rows:
            task = self._waiting.popleft()
            ticket = task.ticket = TaskTicket(next(self._numbers), self._rows.pop(), task.state_at)
            self._handed[ticket.number] = task
            self._allow(task, ticket)
            self._table.issue(ticket)
            self._send(TaskHanded(ticket, task.work))

    def _allow(self, task: HeldTask, ticket: TaskTicket) -> None:
        work = task.work
        lease_ns = task.owner.lease_ns
        start_by_ns = min(lease_ns, work.start_by_ms * 1_000_000 or NEVER) if task.may_start else 0
        kill_at_ns = lease_ns + work.grace_ms * 1_000_000 if work.mode is Mode.RUN else NEVER
        self._table.allow(ticket, start_by_ns, kill_at_ns)

    def renew(self, task: HeldTask) -> None:
        """Writes the new lease of the task's owner."""
        if task.ticket is None or task.is_ending:
            return
        if self._table.is_valid(task.ticket):
            self._allow(task, task.ticket)
        else:  # it may be in doubt by now, so the new lease must not save it
            self.kill(task, GRACE_OVER)

    def recall(self, task: HeldTask, why: str) -> None:
        """Reports the task as not started, unless it has started."""
        task.may_start = False
        if task.ticket is None:
            self._waiting.remove(task)
        elif task.is_ending or not self._table.withdraw(task.ticket, only_unstarted=True):
            return
        self._report(task, part_by_state(task.work.mode, State.NOT_STARTED, why), TaskEnded(0))

    def kill(self, task: HeldTask, why: str, culprit: Culprit = Culprit.NODE) -> None:
        if task.ticket is None:
            self.recall(task, why)
        elif not task.is_ending:
            task.is_killed = True
            self._table.allow(task.ticket, 0, 0)
            self._end(task, TaskEnded(task.ticket.number), why, culprit)

    def has_code_ended(self, task: HeldTask) -> bool:
        return task.ticket is not None and self._table.stage(task.ticket) in CODE_ENDED

    def runs_in_worker(self, task: HeldTask) -> bool:
        """Whether the task runs in Celery's main process, as with the pools ``threads`` and ``solo``."""
        holder = self._holder(task)
        return holder is not None and holder.pid == self._worker

    def take(self, told: TaskEnded) -> None:
        if (task := self._handed.get(told.ticket)) is not None and not task.is_ending:
            self.hangs.ended(task.work, told)
            if task.ticket is not None and told.part is None and not self._table.is_valid(task.ticket):
                self.kill(task, GRACE_OVER)
            else:
                self._end(task, told, "Celery's pool has given it back", Culprit.ITSELF)

    async def watch(self) -> None:
        """Never returns."""
        while True:
            await asyncio.sleep(LOOK_S)
            self.look(boot_ns())

    def look(self, now_ns: int) -> None:
        holders = {task: holder for task in self._handed.values() if (holder := self._holder(task))}
        self.hangs.saw(holders, bool(self._handed) and not holders, now_ns)
        for task, holder in holders.items():
            task.dead_looks += not holder.is_alive()
            if task.dead_looks >= DEAD_LOOKS:
                self.kill(task, "its process has died", Culprit.ITSELF)

    async def recall_held_up(self) -> None:
        """Never returns."""
        while True:
            await asyncio.sleep(WAITING_LOOK_S)
            for task in reversed(self._behind_others()):
                task.waiting_looks += 1
                if task.waiting_looks >= WAITING_LOOKS:
                    self.recall(task, BEHIND_SLOW)

    def _behind_others(self) -> list[HeldTask]:
        """Returns the tasks that wait for a slot, but not those that Celery keeps for a ``rate_limit``, or for a
        process that is starting."""
        tasks = [*self._handed.values(), *self._waiting]
        if len(tasks) <= self.capacity.slots:
            return []
        waiting = [(place, task) for place, task in enumerate(tasks) if self._holder(task) is None]
        is_full = len(tasks) - len(waiting) >= self.capacity.slots
        return [task for place, task in waiting if is_full or place >= self.capacity.prefetch]

    def _holder(self, task: HeldTask) -> Lineage | None:
        return None if task.ticket is None else self._table.holder(task.ticket.row)

    def _end(self, task: HeldTask, told: TaskEnded, why: str, culprit: Culprit) -> None:
        assert task.ticket is not None
        task.is_ending = True
        if not self._table.withdraw(task.ticket):
            freeing = asyncio.ensure_future(self._free(task, task.ticket))
            self._endings.add(freeing)

            def go_on(_: object) -> None:
                self._endings.discard(freeing)
                freeing.result()
                self._end(task, told, why, culprit)

            freeing.add_done_callback(go_on)
            return
        state = self._table.state(task.ticket)
        part = told.part
        # The task may have ended by itself just when Celery gave it up.
        if part is None or (state > State.STARTED and not told.started_ms):
            part = replace(part_by_state(task.work.mode, state, why), culprit=culprit)
        elif part.ended in STATE_BYTES:
            self._table.mark(task.ticket, STATE_BYTES[part.ended])
        self._report(task, part, told)

    async def _free(self, task: HeldTask, ticket: TaskTicket) -> None:
        """Ends the process that has the ticket."""
        holder = self._holder(task)
        is_exiting = holder is not None and not task.is_killed and holder.is_alive()
        await asyncio.sleep(EXIT_S if is_exiting else POLL_S if holder is None else 0)
        if (holder := self._holder(task)) is not None:
            await asyncio.to_thread(holder.kill)
            self._table.leave(ticket)

    def _report(self, task: HeldTask, part: Part, told: TaskEnded) -> None:
        task.is_ending = True
        if task.ticket is not None:
            del self._handed[task.ticket.number]
            self._rows.append(task.ticket.row)
        ended_ms = told.started_ms + told.busy_us // 1000 or time.time_ns() // 1_000_000
        parts = (replace(part, at=task.position),)
        task.owner.ended(
            task, Report(task.work.number, parts, told.started_ms, ended_ms, told.busy_us, told.pid)
        )
        self._hand_over()
