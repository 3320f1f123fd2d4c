"""The right to start one task in a pool that is not ours, such as Celery's.

Nobody knows beforehand which process of such a pool gets a task, or when. So all share one work journal, and each
task that was handed over has a row in its cells. The companion (node/companion/) writes the ticket's number and
deadlines there. A process enters its name before it starts the task, and removes it after it has set the task's
state byte for the last time.

Entering and withdrawing both hold a lock on the row. So a ticket is either withdrawn, and its task never starts, or
the companion knows whom to kill.
"""

from __future__ import annotations

import fcntl
import mmap
import os
from collections.abc import Iterator
from enum import IntEnum

import msgspec

from oncekeeper.host.systems import boot_ns
from oncekeeper.worker.lineage import Lineage
from oncekeeper.worker.work_journal import CELLS_BYTES, State

_NUMBER, _START_BY, _KILL_AT, _PID, _MARK, _STAGE = range(_WORDS := 6)
ROWS = range(0, CELLS_BYTES // 8 - _WORDS + 1, _WORDS)
NEVER = 2**64 - 1


class TaskTicket(msgspec.Struct, frozen=True, array_like=True):
    number: int
    """Tells it from other tickets that have used the same row."""
    row: int
    """The index of the first of its words in the journal's cells."""
    state_at: int  # of the task's state byte in the journal


class CodeStage(IntEnum):
    """How far the code of a started task has got."""

    RUNNING = 0
    RETURNED = 1
    EXITED = 2  # it has raised SystemExit by itself
    RECORDED = 3  # Celery has recorded its end, and only what it has sent is left to store
    RETURNED_OPEN = 4  # it has returned with uncommitted writes, which one of its hooks may commit


CODE_RETURNED = (CodeStage.RETURNED, CodeStage.RETURNED_OPEN)
"""A task in these stages may be in one of its hooks."""
CODE_ENDED = (*CODE_RETURNED, CodeStage.RECORDED)
"""A task in these stages needs no grace. It may wait for the database however long that is away."""


class TicketTable:
    """Forked children may use it, too. All times are of CLOCK_BOOTTIME."""

    def __init__(self, journal: str | os.PathLike[str]) -> None:
        self.fd = os.open(journal, os.O_RDWR | os.O_CLOEXEC)
        self._bytes = memoryview(mmap.mmap(self.fd, 0))
        """The whole work journal, mapped into memory."""
        self._words = self._bytes[-CELLS_BYTES:].cast("Q")
        """The journal's cells, as 64-bit words. Each row has ``_WORDS`` of them."""

    def close(self) -> None:
        os.close(self.fd)

    def state(self, ticket: TaskTicket) -> int:
        return self._bytes[ticket.state_at]

    def mark(self, ticket: TaskTicket, state: State) -> None:
        self._bytes[ticket.state_at] = state

    # --- for the companion and its reaper -----------------------------------------------------------------------

    def issue(self, ticket: TaskTicket) -> None:
        self._words[ticket.row + _STAGE] = CodeStage.RUNNING
        self._words[ticket.row + _NUMBER] = ticket.number

    def allow(self, ticket: TaskTicket, start_by_ns: int, kill_at_ns: int) -> None:
        self._words[ticket.row + _KILL_AT] = kill_at_ns
        self._words[ticket.row + _START_BY] = start_by_ns

    def withdraw(self, ticket: TaskTicket, only_unstarted: bool = False) -> bool:
        """Returns whether the ticket is void now. Then its state byte is final. Otherwise a process has it."""
        self._words[ticket.row + _START_BY] = 0
        try:
            fcntl.lockf(self.fd, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, ticket.row)
        except BlockingIOError, PermissionError:
            return False
        is_free = not self._words[ticket.row + _PID] and not (only_unstarted and self.state(ticket))
        if is_free:
            self._words[ticket.row + _NUMBER] = 0
        fcntl.lockf(self.fd, fcntl.LOCK_UN, 1, ticket.row)
        return is_free

    def holder(self, row: int) -> Lineage | None:
        pid = self._words[row + _PID]
        return Lineage(pid, self._words[row + _MARK]) if pid else None

    def holders(self) -> Iterator[tuple[Lineage, int]]:
        """Yields the process of each running task, and when it must be dead."""
        for row, pid in zip(ROWS, self._words[_PID::_WORDS].tolist(), strict=True):
            if pid and (holder := self.holder(row)) is not None:
                yield holder, self._kill_at_ns(row)

    def _kill_at_ns(self, row: int) -> int:
        kill_at_ns = self._words[row + _KILL_AT]  # 0: it must die now, whatever it does
        return NEVER if kill_at_ns and self._words[row + _STAGE] in CODE_ENDED else kill_at_ns

    def end_all(self, trusts_pids: bool = True) -> None:
        """Lets no task start, and kills those that run. Call it only when the companion is dead."""
        for row in ROWS:
            self._words[row + _START_BY] = self._words[row + _KILL_AT] = 0
        fcntl.lockf(self.fd, fcntl.LOCK_UN)  # a system call, so that the stores come before the loads below
        for holder in {holder for holder, _ in self.holders()}:
            holder.kill(trusts_pids)

    # --- for the pool -------------------------------------------------------------------------------------------

    def is_valid(self, ticket: TaskTicket) -> bool:
        """False if the ticket was withdrawn, or if its task must be killed."""
        return self._kill_at_ns(ticket.row) > boot_ns() and self._words[ticket.row + _NUMBER] == ticket.number

    def has_lease(self, ticket: TaskTicket) -> bool:
        return self._words[ticket.row + _START_BY] > boot_ns()

    def enter(self, ticket: TaskTicket, process: Lineage) -> bool:
        """Marks the task as started. Returns False if it must not start."""
        words = self._words
        row = ticket.row
        fcntl.lockf(self.fd, fcntl.LOCK_EX, 1, row)
        try:
            # A pool may give a job to a second process if the first one has died.
            if words[row + _NUMBER] != ticket.number or words[row + _PID] or self.state(ticket):
                return False
            words[row + _MARK] = process.mark
            words[row + _PID] = process.pid
        finally:
            fcntl.lockf(self.fd, fcntl.LOCK_UN, 1, row)
        # Only now. A process that is paused after this test is killed at the task's deadline.
        if boot_ns() >= words[row + _START_BY]:
            self.leave(ticket)
            return False
        self.mark(ticket, State.STARTED)
        return True

    def leave(self, ticket: TaskTicket) -> None:
        self._words[ticket.row + _PID] = 0

    def stage(self, ticket: TaskTicket) -> CodeStage:
        return CodeStage(self._words[ticket.row + _STAGE])

    def reach(self, ticket: TaskTicket, stage: CodeStage) -> None:
        self._words[ticket.row + _STAGE] = stage
