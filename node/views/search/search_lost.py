"""Lists the tasks that run or wait for another attempt in the ledger, and whose messages the task log has lost.

The status counts them, so the lists of waiting, delayed and running tasks end with them. Only after the log has
gone back are they looked for.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from itertools import batched, chain

from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.log.locating import parked_among
from oncekeeper.log.port import TaskLog
from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import NodeApi
from oncekeeper.node.history.model import Cursor
from oncekeeper.node.telemetry.stall import NOT_IN_LOG
from oncekeeper.node.views.attention.missing_tasks import ASKED_MAX, missing_among
from oncekeeper.node.views.search.search_waiting import of_store_and_log, read_partitions
from oncekeeper.node.views.search.wanted_tasks import Found, TaskRow, WantedTasks, task_row
from oncekeeper.node.views.task.inquiry import Inquiry
from oncekeeper.node.views.task.lost_tasks import claimed_ids, has_gone_back, waiting_ids
from oncekeeper.node.views.task.state import PENDING, Circumstances, ShownState, status_of
from oncekeeper.node.views.task.texts import read_id
from oncekeeper.raft.ledger.ledger import Ledger

CURSOR = "lost."
LOOKED_AT = 2_000
"""For how many of the ledger's tasks one page asks the log."""
SORTED_AT_ONCE = 5_000
"""The ledger may have millions. After so many, the event loop gets a turn."""


async def of_open(inquiry: Inquiry, wanted: WantedTasks) -> Found:
    if wanted.after.startswith(CURSOR):
        after = wanted.after.removeprefix(CURSOR)
        return await _of_lost(inquiry, wanted, read_id(after, "after") if after else None, wanted.limit)
    rows, following = await of_store_and_log(inquiry, wanted)
    may_be_lost = wanted.state in (*PENDING, ShownState.RUNNING) and has_gone_back(inquiry.node.ledger)
    if following is not None or not may_be_lost:
        return rows, following
    if len(rows) == wanted.limit:
        return rows, CURSOR
    lost, following = await _of_lost(inquiry, wanted, None, wanted.limit - len(rows))
    return rows + lost, following


async def _of_lost(inquiry: Inquiry, wanted: WantedTasks, after: TaskId | None, room: int) -> Found:
    """Returns up to ``room`` tasks: those with numbers first, and then those with keys."""
    ledger = inquiry.node.ledger
    is_running = wanted.state == ShownState.RUNNING
    state = "claimed" if is_running else "waiting"
    ids = await _first_after(ledger, state, after)
    missing = await _missing(inquiry.node, ids)
    if missing is None:
        return [], None
    if missing:
        # The log also lacks a task that has just ended on another node, and only the newest ledger knows that.
        await inquiry.catch_up()
    rows: list[TaskRow] = []
    for some in batched(missing, ASKED_MAX, strict=False):
        attempts = await inquiry.attempts(some)
        for task_id in some:
            last = next(reversed(attempts[task_id]), None)
            queue, handler, at_ms = (last.queue, last.handler, last.started_ms) if last else ("", "", 0)
            standing = ledger.describe(task_id)
            status = status_of(ledger, task_id, Circumstances(queue), wall_ms())
            is_wanted = wanted.fits(queue, handler) and wanted.fits_time(at_ms) and wanted.fits_status(status)
            if standing.state == state and is_wanted:
                if len(rows) == room:
                    return rows, CURSOR + rows[-1].id
                row = task_row(task_id, status)
                row.queue = queue or None
                row.handler = handler or None
                row.error = NOT_IN_LOG
                if is_running:
                    row.attempt = standing.attempt
                    row.node = standing.node
                rows.append(row)
    return rows, CURSOR + id_text(ids[-1]) if len(ids) == LOOKED_AT else None


def _order(task_id: TaskId) -> tuple[bool, TaskId]:
    return isinstance(task_id, bytes), task_id


async def _first_after(ledger: Ledger, state: str, after: TaskId | None) -> list[TaskId]:
    """Returns the first LOOKED_AT ids after this one that are in this state: "claimed" or "waiting"."""
    parts = claimed_ids(ledger) if state == "claimed" else waiting_ids(ledger)
    first: list[TaskId] = []
    for some in batched(chain.from_iterable(parts), SORTED_AT_ONCE, strict=False):
        ids = [each for each in some if after is None or _order(each) > _order(after)]
        if len(first) == LOOKED_AT:
            ids = [each for each in ids if _order(each) < _order(first[-1])]
        fitting = (each for each in ids if ledger.describe(each).state == state)
        first = sorted({*first, *fitting}, key=_order)[:LOOKED_AT]
        await asyncio.sleep(0)
    return first


async def _missing(node: NodeApi, ids: Sequence[TaskId]) -> list[TaskId] | None:
    """Returns those of the tasks that the log lacks; None if it has no index, and too many tasks to read."""
    if ids and not await node.with_log(lambda log: log.costs.has_index):
        return await node.with_log(partial(_missing_by_reading, ids))
    pieces = batched(ids, ASKED_MAX, strict=False)
    return [each for some in pieces for each in await node.with_log(partial(missing_among, some))]


def _missing_by_reading(ids: Sequence[TaskId], log: TaskLog) -> list[TaskId] | None:
    """Reads the partitions once for all tasks. Runs in the log's thread."""
    # A task is written to its new place before it leaves the old one. It moves from the parked tasks or the store
    # to a partition, or from there to the store. So in this order, none is missed that moves meanwhile.
    rest = set(ids) - {task.id for task in parked_among(log, ids)} - log.delays.having_rows(ids)
    if not rest:
        return []
    entries, following = read_partitions(Cursor(0, 0), log)
    if following is not None:
        return None
    rest.difference_update(*(item.batch.ids for item, _ in entries))
    return sorted(rest - log.delays.having_rows(list(rest)), key=_order)
