"""Finds the last runs of a schedule, and computes its next times.

Nothing records which tasks a schedule has submitted. But a firing's id is made of the schedule's name and time, so
the timetable gives the ids of past firings. Runs by hand, and those of an earlier timetable, have other ids. They
are looked for among the handler's last attempts, where the message says who submitted them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Annotated
from urllib.parse import urlencode

import msgspec
from msgspec import Meta

from oncekeeper.dedup.firing_ids import firing_id
from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.errors import InvalidSchedule
from oncekeeper.log.locating import message_of
from oncekeeper.log.port import TaskLog
from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import ApiError, NodeApi, fresh
from oncekeeper.node.fan_out import Faults, faults_of
from oncekeeper.node.views.search.search_history import of_files_first
from oncekeeper.node.views.search.wanted_tasks import WantedTasks
from oncekeeper.node.views.task.attempts import last_failure
from oncekeeper.node.views.task.current_states import current_statuses
from oncekeeper.node.views.task.inquiry import Inquiry
from oncekeeper.node.views.task.state import Circumstances, ShownState, state_in_history, status_of
from oncekeeper.node.views.task.texts import read_id, when
from oncekeeper.raft.ledger.records import Overlap, Schedule
from oncekeeper.schedules import Timing, parse
from oncekeeper.text.words import state_name

LAST = 10
NEXT = 5
LOOKED_AT = 50  # past times, and last attempts of the handler


class ScheduleRun(msgspec.Struct, kw_only=True):
    id: str
    at: Annotated[str | None, Meta(description="the time that it was fired for")]
    by_hand: bool
    state: str
    state_name: str
    error: Annotated[str | None, Meta(description="of the last attempt that failed, unless it is executed")]


class RunsAnswer(msgspec.Struct):
    last: Annotated[list[ScheduleRun], Meta(description="newest first")]
    next: Annotated[list[str], Meta(description="none while it is paused")]
    unreachable: list[str]
    faults: Faults


def next_times(timing: Timing, after_ms: int) -> list[str]:
    times: list[str] = []
    while len(times) < NEXT and (at_ms := timing.after(after_ms)) is not None:
        times.append(str(when(at_ms)))
        after_ms = at_ms
    return times


async def runs_of(node: NodeApi, name: str) -> RunsAnswer:
    """Raises ApiError 404 if there is no such schedule."""
    await fresh(node)
    known = find(node, name)
    try:
        timing = parse(known.timetable.when, known.timetable.zone)
    except InvalidSchedule:
        timing = None  # the schedule's own `error` says why
    overlap = node.ledger.overlap(name)
    # In a thread, because it may have to go through many times.
    times = await asyncio.to_thread(_past_times, known, overlap, timing)
    era = node.ledger.schedule_clock(name).era
    fired = {firing_id(name, at_ms, era): at_ms for at_ms in times}
    inquiry = Inquiry(node)
    recent = await _recent(inquiry, known.timetable.handler)
    others = await node.with_log(partial(_submitted, name, [each for each in recent if each not in fired]))
    candidates = {task_id: (at_ms, False) for task_id, at_ms in fired.items()} | others
    attempts = await inquiry.attempts(list(candidates))
    on_the_way = {firing_id(*each, era) for each in node.ledger.firings if each[0] == name}
    last: list[ScheduleRun] = []
    for task_id, (at_ms, by_hand) in sorted(candidates.items(), key=lambda each: -each[1][0]):
        status = (await current_statuses(node, {task_id: None}, scan=task_id not in on_the_way))[task_id]
        if status.state is ShownState.UNKNOWN:
            if_new = ShownState.WAITING if task_id in on_the_way else state_in_history(attempts[task_id])
            status = status_of(
                node.ledger, task_id, Circumstances(known.timetable.queue, if_new=if_new), wall_ms()
            )
        if status.state is ShownState.UNKNOWN:
            continue  # the schedule did not fire then, or nothing is left of the task
        failure = last_failure(attempts[task_id]) if status.state is not ShownState.EXECUTED else None
        last.append(
            ScheduleRun(
                id=id_text(task_id), at=when(at_ms), by_hand=by_hand, state=status.state,
                state_name=state_name(status.label), error=failure.error if failure else None,
            )
        )  # fmt: skip
        if len(last) == LAST:
            break
    since_ms = max(known.last_ms, wall_ms())
    coming = next_times(timing, since_ms) if timing is not None and not known.paused else []
    return RunsAnswer(last, coming, sorted(inquiry.silent), faults_of(inquiry.silent))


def _past_times(known: Schedule, overlap: Overlap, timing: Timing | None) -> set[int]:
    """Returns the last times at which the schedule may have fired."""
    if not known.fired:
        return set()
    # Any number of times may have been left out since the last task.
    last_ms = overlap.task_ms or known.fired_ms
    # LAST is added for the times of a pause, which no counter has.
    count = min(LOOKED_AT, known.fired + known.missed + overlap.skipped + LAST)
    return {last_ms, *(timing.overdue(0, last_ms, count)[0] if timing is not None else ())}


async def _recent(inquiry: Inquiry, handler: str) -> list[TaskId]:
    """Returns the handler's tasks that ran last."""
    path = f"/v1/tasks?{urlencode({'local': 1, 'handler': handler, 'limit': LOOKED_AT})}"
    wanted = WantedTasks(handler=handler, limit=LOOKED_AT)
    rows, _ = await of_files_first(inquiry, lambda _, uncopied: path + "&uncopied=1" * uncopied, wanted)
    return [read_id(row.id, "id") for row in rows]


def _submitted(name: str, task_ids: Sequence[TaskId], log: TaskLog) -> dict[TaskId, tuple[int, bool]]:
    """Returns the tasks that the schedule has submitted, each with its time and whether it was fired by hand."""
    found: dict[TaskId, tuple[int, bool]] = {}
    for task_id in task_ids:
        if (batch := message_of(task_id, log)) is not None:
            by = batch.submitted_by
            if (by_hand := by.startswith(f"schedule {name}, ")) or by.startswith(f"schedule {name} for "):
                found[task_id] = batch.submitted_ms, by_hand
    return found


def find(node: NodeApi, name: str) -> Schedule:
    """The schedule as this node knows it. Raises ApiError 404 if there is none."""
    known = node.ledger.schedules.get(name)
    if known is None:
        raise ApiError(404, f"there is no schedule {name}", "name")
    return known
