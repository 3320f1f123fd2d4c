"""Schedules over HTTP: lists and shows them; node/operations/change_schedules.py changes and fires them."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec
from aiohttp import web
from msgspec import Meta

from oncekeeper import schedules
from oncekeeper.dedup.ids import id_text
from oncekeeper.errors import InvalidSchedule
from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import NodeApi, fresh
from oncekeeper.node.http.requests import BLOCKS, ActBody, By, Query
from oncekeeper.node.leader.schedule_firer import next_firing_ms
from oncekeeper.node.operations import change_schedules
from oncekeeper.node.views.search.schedule_runs import RunsAnswer, find, next_times, runs_of
from oncekeeper.node.views.task.texts import read_id, when
from oncekeeper.raft.ledger.records import Schedule


class ScheduleRow(msgspec.Struct, kw_only=True):
    name: str
    schedule: str
    tz: str | None
    handler: str
    queue: str
    body: Any
    ttr_ms: int
    catch_up: str
    overlap: str
    owner: str
    by: str | None
    paused: bool
    revision: int
    last: str | None
    next: str | None
    fired: int
    missed: int
    skipped: Annotated[int, Meta(description="how many times `overlap` has left out")]
    last_skipped: str | None
    skipped_behind: Annotated[str | None, Meta(description="the task that had not ended then")]
    error: str | None


def _row(node: NodeApi, name: str, known: Schedule) -> ScheduleRow:
    timetable = known.timetable
    overlap = node.ledger.overlap(name)
    last_ms = overlap.task_ms if overlap.skipped_ms == known.fired_ms else known.fired_ms
    coming = None
    error = None
    try:
        coming = next_firing_ms(known, schedules.parse(timetable.when, timetable.zone))
    except InvalidSchedule as wrong:
        error = str(wrong)
    return ScheduleRow(
        name=name, schedule=timetable.when, tz=timetable.zone or None, handler=timetable.handler,
        queue=timetable.queue, body=change_schedules.shown_body(node, timetable), ttr_ms=timetable.ttr_ms,
        catch_up=timetable.catch_up, owner=known.owner, by=known.by or None, paused=known.paused,
        revision=known.revision, last=when(last_ms), next=when(coming or 0), fired=known.fired,
        missed=known.missed, error=error, overlap=overlap.rule, skipped=overlap.skipped,
        last_skipped=when(overlap.skipped_ms), skipped_behind=id_text(overlap.behind) if overlap.behind else None,
    )  # fmt: skip


class SchedulesAnswer(msgspec.Struct):
    schedules: list[ScheduleRow]
    stale: bool


async def get_schedules(node: NodeApi) -> SchedulesAnswer:
    """Schedules

    Those that the application declares (`owner`: code) and those that were put by hand. `next` is by this
    node's clock; `missed` firings were left out by `catch_up`; `error` says why one cannot fire here.
    """
    is_fresh = await fresh(node)
    return SchedulesAnswer(
        [_row(node, *each) for each in sorted(node.ledger.schedules.items())], stale=not is_fresh
    )


async def get_schedule(node: NodeApi, name: str) -> ScheduleRow:
    """One schedule"""
    await fresh(node)
    return _row(node, name, find(node, name))


async def get_runs(node: NodeApi, name: str) -> RunsAnswer:
    """The last and next runs of a schedule

    A run by hand, or of an earlier timetable, is listed once an attempt has ended, if it is among the handler's
    last 50 tasks and the log still finds its message.
    """
    return await runs_of(node, name)


class TimesQuery(Query):
    schedule: Annotated[str, Meta(description="a cron line, or an interval such as `every 10s`")] = ""
    tz: Annotated[str, Meta(max_length=256)] = ""


class TimesAnswer(msgspec.Struct):
    next: list[str] = []
    warning: str | None = None
    error: Annotated[str | None, Meta(description="why `field` is wrong; then there are no times")] = None
    field: str | None = None


async def get_times(node: NodeApi, query: TimesQuery) -> TimesAnswer:
    """When a schedule would fire next"""
    try:
        timing = schedules.parse(query.schedule, query.tz)
    except InvalidSchedule as error:
        return TimesAnswer(error=str(error), field=error.field)
    return TimesAnswer(next_times(timing, wall_ms()), schedules.misleading_step(str(timing)) or None)


class ScheduleBody(change_schedules.WantedSchedule):
    by: By = ""


async def put_schedule(node: NodeApi, name: str, body: ScheduleBody) -> ScheduleRow:
    """Make a schedule, or change it

    `schedule` is a cron line of five fields in the time zone `tz`, or an interval such as `every 10s`. It
    fires for times after now only. 409: the application's code declares one of this name.
    """
    return _row(node, name, await change_schedules.put(node, name, body, body.by or "http"))


class DeleteQuery(Query):
    by: By = ""
    revision: Annotated[int, Meta(ge=0, description="409 unless the schedule still has this revision")] = 0


class DeletedAnswer(msgspec.Struct):
    name: str
    deleted: bool = True


async def delete_schedule(node: NodeApi, name: str, query: DeleteQuery) -> DeletedAnswer:
    """Delete a schedule

    Tasks that it has submitted still run. 409: the application's code declares it.
    """
    await change_schedules.delete(node, name, query.by or "http", query.revision or None)
    return DeletedAnswer(name)


async def pause_schedule(node: NodeApi, name: str, body: ActBody) -> ScheduleRow:
    """Pause a schedule"""
    return _row(node, name, await change_schedules.pause(node, name, body.name(), paused=True))


async def resume_schedule(node: NodeApi, name: str, body: ActBody) -> ScheduleRow:
    """Resume a schedule

    Times that passed during the pause do not fire, and do not count as missed.
    """
    return _row(node, name, await change_schedules.pause(node, name, body.name(), paused=False))


class FiringBody(ActBody):
    id: Annotated[str | None, Meta(description="chosen by you, from POST /v1/ids")] = None


class FiredAnswer(msgspec.Struct):
    name: str
    id: str


async def fire_schedule(node: NodeApi, request: web.Request, name: str, body: FiringBody) -> FiredAnswer:
    """Fire once more, now

    Submits the schedule's task, even if the schedule is paused or its last task has not ended. Its times do not
    change. With an `id` of your own (POST /v1/ids), asking again is safe.
    """
    task_id = read_id(body.id, "id") if body.id is not None else None
    fired = await change_schedules.fire(node, request.app[BLOCKS], name, task_id, body.name())
    return FiredAnswer(name, id_text(fired))
