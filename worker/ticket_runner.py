"""Runs one task or check that has a ticket (worker/tickets.py), on whichever thread calls it."""

from __future__ import annotations

import os
import time

from oncekeeper import context
from oncekeeper.context import CurrentTask
from oncekeeper.host.systems import boot_ns
from oncekeeper.raised.reading import one_line
from oncekeeper.worker.companion_frames import TaskEnded, TaskHanded
from oncekeeper.worker.failures import STATE_BYTES, failure_of
from oncekeeper.worker.handlers import Calls, check_of, encode_result, task_fields
from oncekeeper.worker.messages import Ended, Mode, Part, Work
from oncekeeper.worker.tickets import TicketTable
from oncekeeper.worker.work_journal import State

_ANSWERS = {True: Ended.TRUE, False: Ended.FALSE, None: Ended.UNSURE}


def task_of(work: Work) -> CurrentTask:
    return CurrentTask(next(iter(work.ids)), *task_fields(work))


def run_entered(table: TicketTable, handed: TaskHanded, calls: Calls) -> TaskEnded:
    """Call it between ``enter`` and ``leave``. What is no ``Exception`` passes, and the task stays "started".

    The task gets no context of its own, because the tasks of such a pool may keep connections in theirs."""
    started_ms = time.time_ns() // 1_000_000
    started_ns = boot_ns()
    before = context.enter(task := task_of(handed.work))
    try:
        if handed.work.mode is Mode.CHECK:
            part = _check(calls, task, handed.work)
        else:
            part = _run(calls, task, handed.work.bodies[0])
    finally:
        context.leave(before)
    table.mark(handed.ticket, STATE_BYTES.get(part.ended, State.FINISHED))
    return TaskEnded(handed.ticket.number, part, started_ms, (boot_ns() - started_ns) // 1000, os.getpid())


def _run(calls: Calls, task: CurrentTask, body: bytes) -> Part:
    try:
        value = calls.run(task, calls.decode(body))
    except Exception as error:  # noqa: BLE001 - it is the task's end
        ended, *told = failure_of(error, calls.outcome_of, body)
        return Part(0, 1, ended, None, *told)  # type: ignore[arg-type]
    text, note = encode_result(calls, value)
    return Part(0, 1, Ended.DONE, None if text is None else (text,), note)


def _check(calls: Calls, task: CurrentTask, work: Work) -> Part:
    try:
        return Part(0, 1, _ANSWERS[check_of(calls, work)(task, calls.decode(work.bodies[0]))])
    except Exception as error:  # noqa: BLE001 - the node asks again
        return Part(0, 1, Ended.UNSURE, None, one_line(error))
