"""Reads the log's store of delayed tasks, page by page or for one task.

All functions with a ``log`` run in the log's thread.
"""

from __future__ import annotations

import heapq
from collections.abc import Sequence
from typing import NamedTuple

from oncekeeper.dedup.ids import TaskId
from oncekeeper.log.delay_port import (
    WHEN_ADMITTED_MS,
    WHEN_RESUMED_MS,
    Delayed,
    LogPosition,
    fetch_heads,
    waits_for_value,
)
from oncekeeper.log.port import Fetched, KeyedLog, Located, TaskLog, Undecodable
from oncekeeper.node.history.model import NoCursor

CURSOR = "due."


class DelayedCursor(NamedTuple):
    """The page begins after this row. Of the next row, the first ``skip`` tasks were on the page before."""

    after: Delayed
    skip: int

    def __str__(self) -> str:
        row = self.after
        return f"{CURSOR}{row.due_ms}.{row.partition}.{row.offset}.{self.skip}"


BEGIN = DelayedCursor(Delayed(0, 0, 0), 0)
PAUSED = DelayedCursor(Delayed(WHEN_RESUMED_MS, 0, 0), 0)
"""The tasks after this cursor wait for their queue to be resumed."""
IN_LINES = DelayedCursor(Delayed(WHEN_ADMITTED_MS, 0, 0), 0)
"""The tasks after this cursor wait in the line of their value."""


def parse_cursor(after: str) -> DelayedCursor:
    if not after:
        return BEGIN
    numbers = after.removeprefix(CURSOR).split(".")
    if len(numbers) != 4 or not all(part.isascii() and part.isdigit() and len(part) < 19 for part in numbers):
        raise NoCursor(after)
    due_ms, partition, offset, skip = map(int, numbers)
    return DelayedCursor(Delayed(due_ms, partition, offset), skip)


def delayed_page(
    log: TaskLog, until_ms: int, after: Delayed, rows_max: int
) -> tuple[list[tuple[Delayed, Fetched | Undecodable]], Delayed | None]:
    """Delayed tasks in due order without their bodies, and the row after which the next page begins (None: there is
    none)."""
    delays = log.delays
    rows = delays.due(delays.counts(), until_ms, after, rows_max)
    return fetch_heads(delays, rows), rows[-1] if len(rows) == rows_max else None


def page_of_places(
    log: TaskLog, places: Sequence[Delayed], after: Delayed, rows_max: int
) -> tuple[list[tuple[Delayed, Fetched | Undecodable]], Delayed | None]:
    """Like ``delayed_page``, but only for the tasks at ``places``, each with the number of its value. So the
    tasks that wait behind them are not read."""
    delays = log.delays
    last = Delayed(after.line, after.partition, after.offset)
    some = heapq.nsmallest(rows_max, (place for place in places if place > last))
    rows = [
        Delayed(row.due_ms, place.partition, place.offset, 1, row.then)
        for place in some
        for row in delays.standing(LogPosition(place.partition, place.offset))
        if waits_for_value(row.due_ms)
    ]
    return fetch_heads(delays, rows), some[-1] if len(some) == rows_max else None


def stored_due_ms(log: TaskLog, task_id: TaskId) -> int:
    """The due time of a task in the store; 0 if the task is not there. See ``has_no_time``."""
    delays = log.delays
    rows = delays.find(task_id)
    return rows[0].due_ms if rows else 0


def places_of(log: TaskLog, task_id: TaskId) -> list[Located]:
    """Where the log has the task. Kafka finds only tasks above the committed positions, so there the store of
    delayed tasks is asked first."""
    delays = log.delays
    if not isinstance(log, KeyedLog):
        found = [
            Located(row.partition, row.offset, item.batch)
            for row, item in delays.fetch(delays.find(task_id))
            if isinstance(item, Fetched)
        ]
        if found:
            return found
    return log.find(task_id)


def stored_places(log: TaskLog, task_id: TaskId) -> list[LogPosition]:
    """The places of the task's rows in the store."""
    delays = log.delays
    return [LogPosition(row.partition, row.offset) for row in delays.find(task_id)]
