"""Searches the tasks whose end the ledger has decided without a worker's report: those that were cancelled, and
those that count as executed after a doubt. Every node records these decisions, so no other node is asked.

A cursor names a decision by its place in the ledger, so it is valid on every node.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from functools import partial
from itertools import islice

from oncekeeper.dedup.ids import TaskId, id_text, ids_of
from oncekeeper.log.port import KeyedLog, ScannedLog, TaskLog
from oncekeeper.node.api import ApiError, NodeApi
from oncekeeper.node.history.model import Attempt, Ending, EventKind, NoCursor, Page, RecordedEvent
from oncekeeper.node.operations.attempts import attempts_of
from oncekeeper.node.operations.texts import when
from oncekeeper.node.operations.wanted_tasks import Found, TaskRow, WantedTasks

LOOKED_AT_MAX = 1000  # tasks of one page
NAMED_AT_ONCE = 50
_Decided = tuple[str, TaskId, RecordedEvent]
"""The cursor that follows a task, the task, and the decision about it."""


async def of_cancelled(node: NodeApi, wanted: WantedTasks) -> Found:
    """Newest first."""
    if (wanted.queue or wanted.handler) and not await node.with_log(lambda log: isinstance(log, KeyedLog)):
        field = "queue" if wanted.queue else "handler"
        raise ApiError(
            400, f"{field}: Kafka has no index, so cancelled tasks can only be found by time", field
        )
    looked, following = await asyncio.to_thread(_decided, node, EventKind.CANCELLED, "", wanted, wanted.after)
    found = [each for each in looked if node.ledger.describe(each[1]).state == "cancelled"]
    rows: list[TaskRow] = []
    for at in range(0, len(found), NAMED_AT_ONCE):
        some = await asyncio.to_thread(_last_cancels, node, found[at : at + NAMED_AT_ONCE])
        names = await node.with_log(partial(_names, [task_id for _, task_id, _ in some], False))
        for cursor, task_id, event in some:
            queue, handler = names.get(task_id, ("", ""))
            if wanted.fits(queue, handler):
                row = TaskRow(id_text(task_id), "cancelled", queue or None, handler or None)
                row.ended = when(event.at_ms)
                rows.append(row)
            if len(rows) == wanted.limit:
                return rows, following if cursor == found[-1][0] else cursor
    return rows, following


def _last_cancels(node: NodeApi, found: Sequence[_Decided]) -> list[_Decided]:
    """Leaves out a cancel if the task was retried and cancelled again. Blocks on the disk."""

    def is_last(task_id: TaskId, event: RecordedEvent) -> bool:
        cancels = (each for each in node.records.events(task_id) if each.kind is EventKind.CANCELLED)
        return all((each.index, each.number) <= (event.index, event.number) for each in cancels)

    return [each for each in found if is_last(*each[1:])]


async def executed_by_evidence(node: NodeApi, wanted: WantedTasks, after: str) -> Page:
    """Returns the tasks that count as executed after a doubt, newest first, in the form of attempts. The page may
    be empty and still have a ``next``."""
    found, following = await asyncio.to_thread(_decided, node, EventKind.RESOLVED, "executed", wanted, after)
    if len(found) > wanted.limit:
        found, following = found[: wanted.limit], found[wanted.limit - 1][0]
    attempts = await attempts_of(node, [task_id for _, task_id, _ in found])
    names = {task_id: (some[-1].queue, some[-1].handler) for task_id, some in attempts.items() if some}
    nameless = [task_id for task_id in attempts if task_id not in names]
    for at in range(0, len(nameless), NAMED_AT_ONCE):
        must = bool(wanted.queue or wanted.handler)
        names |= await node.with_log(partial(_names, nameless[at : at + NAMED_AT_ONCE], must))
    page: dict[str, Attempt] = {}
    for cursor, task_id, event in found:
        queue, handler = names.get(task_id, ("", ""))
        ran = next((each for each in attempts[task_id] if each.fence == event.fence), None)
        where, number, started_ms = (ran.node, ran.attempt, ran.started_ms) if ran else ("", 0, 0)
        if wanted.fits(queue, handler):
            head = ids_of([task_id]), queue, handler, where, event.fence, number
            page[cursor] = Attempt(*head, 0, started_ms, event.at_ms, Ending.DONE)
    return Page(tuple(page.values()), tuple(page), following)


def _decided(
    node: NodeApi, kind: EventKind, what: str, wanted: WantedTasks, after: str
) -> tuple[list[_Decided], str | None]:
    """Returns the next tasks with such a decision in the wanted time, and where the next page begins. Blocks on the
    disk."""
    if after and not re.fullmatch(r"\d{1,18}\.\d{1,9}\.\d{1,9}", after, re.ASCII):
        raise NoCursor(after)
    index, number, skip = map(int, after.split(".")) if after else (1 << 62, 0, 0)
    events = node.records.decisions(kind, what, (index, number), LOOKED_AT_MAX)
    found: list[_Decided] = []
    for event in events:
        first = skip if (event.index, event.number) == (index, number) else 0
        if wanted.fits_time(event.at_ms):
            for at, task_id in enumerate(islice(event.ids, first, None), first + 1):
                if len(found) == LOOKED_AT_MAX:
                    return found, found[-1][0]
                found.append((f"{event.index}.{event.number}.{at}", task_id, event))
    if len(events) < LOOKED_AT_MAX:
        return found, None
    return found, f"{events[-1].index}.{events[-1].number}.{len(events[-1].ids)}"


def _names(ids: Sequence[TaskId], must: bool, log: TaskLog) -> dict[TaskId, tuple[str, str]]:
    """Returns the queue and the handler of each task whose message is kept. A log without an index is searched
    only if we ``must`` know them."""
    if isinstance(log, KeyedLog):
        places = ((task_id, log.find(task_id)) for task_id in ids)
        return {task_id: (found[0].batch.queue, found[0].batch.handler) for task_id, found in places if found}
    passed = log.find_passed(ids) if must and isinstance(log, ScannedLog) else {}
    return {task_id: (batch.queue, batch.handler) for task_id, batch in passed.items()}
