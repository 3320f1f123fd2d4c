"""Takes the reports of workers, and of the programs that pull tasks.

Workers are not trusted, because they run the user's code: their reports are checked. When a worker dies, its
state bytes in the journal say what became of its tasks.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

import msgspec
from attrs import define, field

from oncekeeper.host.systems import BOOT_CLOCK
from oncekeeper.node.pools.adopted_tasks import AdoptedTasks
from oncekeeper.node.pools.events import (
    FAULTS,
    HandlerStats,
    PoolEvent,
    PoolSettings,
)
from oncekeeper.node.pools.handed import Handed
from oncekeeper.node.pools.joined_reports import joined
from oncekeeper.node.pools.outbox_questions import OutboxQuestions
from oncekeeper.node.pools.process import WorkerProcess
from oncekeeper.node.pools.pulled import PULLED
from oncekeeper.node.pools.run_times import RunTimes
from oncekeeper.node.pools.slot import ISOLATED, Slot
from oncekeeper.node.pools.supervisor import WorkerSupervisor
from oncekeeper.node.pools.work_dispatcher import WorkDispatcher
from oncekeeper.worker.frames import (
    HandlerEnded,
    ItemsTrouble,
    Leftover,
    OutboxSeen,
    Progressed,
    Told,
)
from oncekeeper.worker.messages import (
    APART,
    COMPUTING,
    Culprit,
    Ended,
    Mode,
    Part,
    Report,
    readable,
)

GATHER_US_MAX = 10_000  # how long the reports of isolated tasks may wait for more
REFUSED_MAX = 100
"""A worker in another language is replaced after so many reports in a row in which no task has started."""


def _with_overdue(slot: Slot, report: Report) -> Report:
    """Sets ``ran_on`` for tasks that ended in doubt after their process had passed its deadline. That happens if
    the whole machine was frozen, and the task raises before its process is killed."""
    if not any(part.ended is Ended.CRASHED for part in report.parts):
        return report
    ran_on = slot.journal.is_overdue(time.clock_gettime_ns(BOOT_CLOCK))
    parts = (
        msgspec.structs.replace(part, ran_on=ran_on and part.ended is Ended.CRASHED) for part in report.parts
    )
    return msgspec.structs.replace(report, parts=tuple(parts))


def _blaming_process(report: Report) -> Report:
    """Lets checks that could not tell be asked again in a process of their own. No check is believed in a process
    in which a thread was interrupted, and that process may work on for long until it can be replaced."""
    parts = (
        msgspec.structs.replace(part, culprit=Culprit.ANY_TASK) if part.ended is Ended.UNSURE else part
        for part in report.parts
    )
    return msgspec.structs.replace(report, parts=tuple(parts))


@define(eq=False)
class ReportReceiver:
    _supervisor: WorkerSupervisor
    _dispatcher: WorkDispatcher
    _settings: PoolSettings
    _run_times: RunTimes
    _outbox: OutboxQuestions[WorkerProcess]
    _adopted: AdoptedTasks
    _tell: Callable[[list[Report]], None]
    """Gets the valid reports."""
    _on_event: Callable[[PoolEvent], None]
    _of_programs: list[Report] = field(factory=list, init=False)  # not told yet

    def take_reports(self, slot: Slot, message: Told) -> None:
        if isinstance(message, OutboxSeen):
            self._outbox.answered(slot.process, message.found)
            return
        if isinstance(message, Progressed):
            for each in slot.handed.values():
                if each.work.fence == message.fence and len(each.progress) <= len(each.told):
                    each.progress[message.id] = message.progress
            return
        if isinstance(message, HandlerEnded):
            for each in slot.handed.values():
                each.handler_ended(message)
            return
        if isinstance(message, ItemsTrouble):
            for each in slot.handed.values():
                each.items_trouble(message)
            return
        if message.room and slot.ready and slot.kind != APART:
            slot.room = min(message.room, slot.threads_most)
            self._dispatcher.tell_room(slot.kind)
        told: list[Report] = []
        wrong = ""
        for report in joined(message.reports) if slot.kind == ISOLATED else message.reports:
            if slot.recalled and report.parts and not (report := slot.without_recalled(report)).parts:
                continue
            handed = slot.handed.get(report.number)
            if handed is None:
                wrong = wrong or f"work {report.number} is not its own"
                continue
            if self._settings.program:
                report = readable(report)
                wrong = wrong or self._refusal(slot, handed, report)
            report = _with_overdue(slot, report)
            if slot.ailing and slot.is_shared:
                report = _blaming_process(report)
            taken = self._take(slot, handed, report)
            if len(taken) < len(report.parts):
                wrong = wrong or f"work {report.number}: parts overlap or lie outside of it"
                report = msgspec.structs.replace(report, parts=taken)
            if taken:
                told.append(report)
        if slot.is_recalling and not (slot.handed or slot.recalled):
            self._supervisor.end_recall(slot)
        if slot.kind == ISOLATED and slot.tasks > 1 and slot.process is not None and told:
            # It reports each task. Read again when the rest of its Work has probably ended.
            rest_us = sum(
                each.untold * self._dispatcher.run_us(each.work.handler) for each in slot.handed.values()
            )
            slot.process.gather(min(rest_us, GATHER_US_MAX) / 1e6)
        self._tell(told)
        if wrong and slot.process is not None:
            # Its valid reports are kept. Its state bytes in the journal tell the rest. A retiring worker may
            # report tasks that it had not started and that other workers have got since. That is no fault.
            slot.process.kill(slot.ailing if slot.retiring else f"it reported nonsense: {wrong}")

    def _refusal(self, slot: Slot, handed: Handed, report: Report) -> str:
        """Returns an error text if the worker keeps returning its tasks without starting them; else "". Such a
        worker must be replaced, or it would get the same tasks again and again."""
        has_run = any(part.ended is not Ended.NOT_STARTED for part in report.parts)
        if has_run or handed.work.start_by_ms or not slot.ready or not self._dispatcher.has_lease():
            slot.refused = 0
        slot.refused += not has_run
        return "no task starts, although the node's lease is valid" if slot.refused > REFUSED_MAX else ""

    def take_pulled(self, handed: Handed | None, report: Report) -> None:
        if handed is not None:
            self._take(self._supervisor.slots[PULLED][0], handed, report)
        if not self._of_programs:  # a program answers for many tasks at once: tell of them together
            asyncio.get_running_loop().call_soon(self._tell_pulled)
        self._of_programs.append(report)

    def _tell_pulled(self) -> None:
        reports = self._of_programs
        self._of_programs = []
        self._tell(reports)

    def take_dead(self, slot: Slot, reports: list[tuple[Handed, Report]]) -> None:
        for handed, report in reports:
            if slot.process is None and (leftovers := handed.leftovers()):
                self._adopt(slot, handed, report, leftovers)
            if report.parts:
                self._take(slot, handed, report)
        if slot.kind == COMPUTING:  # the next process begins with less room
            self._dispatcher.tell_room(COMPUTING)
        self._tell([report for _, report in reports if report.parts])

    def _adopt(self, slot: Slot, handed: Handed, report: Report, leftovers: dict[int, Leftover]) -> None:
        """Frees the slot of tasks that the node finishes itself. Their record stays until they are settled."""
        parts = tuple(Part(position, 1, Ended.DONE) for position in leftovers)
        self._take(slot, handed, msgspec.structs.replace(report, parts=parts))
        self._adopted.adopt(handed, leftovers)

    def _take(self, slot: Slot, handed: Handed, report: Report) -> tuple[Part, ...]:
        """Records a report from a worker or about a dead worker. Returns the valid parts."""
        taken = []
        ran = errors = 0
        for part in report.parts:
            if not handed.take(part):
                break
            taken.append(part)
            slot.tasks -= part.count
            slot.coroutines -= part.count if handed.is_on_loop else 0
            if part.ended in FAULTS:
                errors += part.count
            if part.ended is not Ended.NOT_STARTED:
                ran += part.count
            if part.ended in (Ended.CRASHED, Ended.TIMED_OUT):
                # A bug may raise in more tasks than the journal of doubts has room for. They need no copy: their
                # record stays until the ledger knows that they have started, and then it refuses "never started".
                if part.cause is None:
                    self._supervisor.doubts.keep(handed, part)
                self._run_times.timed_out(handed, part, time.clock_gettime_ns(BOOT_CLOCK))
            if part.ended is Ended.NOT_STARTED or handed.work.mode is not Mode.RUN:
                # Without a record the evidence is "never handed over". That is as good as "not started".
                self._dispatcher.release(report.number, part.at, part.count)
        slot.end_idleness()
        if ran:
            slot.has_run = True
            slot.failures = 0
        if handed.work.mode is Mode.RUN and ran:
            self._dispatcher.handler_stats.setdefault(handed.work.handler, HandlerStats()).add_parts(
                taken, report.busy_us
            )
            if report.busy_us and not errors:
                self._run_times.succeeded(handed.work.handler, report.busy_us // ran)
        if handed.untold == 0:
            del slot.handed[report.number]
        return tuple(taken)
