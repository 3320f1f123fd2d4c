"""Finds tasks. The wanted state decides where this node looks for them.

    waiting, delayed, running,
    blocked                     in the store of delayed tasks, by due time, and in the log after the committed
                                positions; the ledger tells the state of each task
    suspect                     in the ledger
    dead                        among the parked tasks; the ledger tells which are still dead
    cancelled                   in this node's record of the ledger's decisions
    executed, or no state       in the work histories of all nodes, or in PostgreSQL, newest first
    any, with a cause           also in the histories, because only they know causes

A page ends after a number of tasks looked at, not only after a number of tasks found. So a page may be short
or empty and still have a ``next``. There are no more tasks only if ``next`` is null.
"""

from __future__ import annotations

import asyncio

from oncekeeper.dedup.ids import id_text
from oncekeeper.errors import InvalidTask
from oncekeeper.log.port import PAGE_BYTES, ParkedTask
from oncekeeper.message.envelope import decode_task
from oncekeeper.node.api import NodeApi, fresh
from oncekeeper.node.operations.lookup import (
    BROUGHT_BACK,
)
from oncekeeper.node.operations.search_history import PagePath, of_files, of_history
from oncekeeper.node.operations.search_waiting import of_store_and_log
from oncekeeper.node.operations.suspects import suspects_page
from oncekeeper.node.operations.texts import when
from oncekeeper.node.operations.wanted_tasks import Found, TaskRow, TasksAnswer, WantedTasks

CANCELLED_MAX = 1000  # decisions to look at


async def search(node: NodeApi, wanted: WantedTasks, path: PagePath) -> TasksAnswer:
    """Returns one page."""
    silent: dict[str, str] = {}
    if not (wanted.after or wanted.cause or wanted.state in ("executed", "")):
        await fresh(node)  # a search of the histories does this when it has their pages
    if wanted.cause and wanted.state == "dead":
        # Not from PostgreSQL, so that these tasks can be retried while it is away.
        rows, following, silent = await of_files(node, path, wanted, wanted.after)
    elif wanted.cause:
        rows, following, silent = await of_history(node, path, wanted)
    elif wanted.state in ("waiting", "delayed", "running", "blocked"):
        rows, following = await of_store_and_log(node, wanted)
    elif wanted.state == "suspect":
        rows, following = _of_suspects(node, wanted)
    elif wanted.state == "dead":
        rows, following = await _of_parked(node, wanted)
    elif wanted.state == "cancelled":
        rows, following = await _of_cancelled(node, wanted)
    else:
        rows, following, silent = await of_history(node, path, wanted)
    return TasksAnswer(rows, following, sorted(silent))


def _of_suspects(node: NodeApi, wanted: WantedTasks) -> Found:
    found, following = suspects_page(node, wanted.limit, wanted.after)
    rows = []
    for one in found:
        reason = one.reason or f"the claim of node {one.node} was lost: {one.why}"
        rows.append(TaskRow(one.id, "suspect", attempt=one.attempt, node=one.node, error=reason))
    return rows, following


async def _of_parked(node: NodeApi, wanted: WantedTasks) -> Found:
    after = wanted.cursor().row
    page = await node.with_log(lambda log: log.parked("dead", after, wanted.limit))
    rows = []
    for _, task in page:
        standing = node.ledger.describe(task.id)
        queue, handler = _names(task)
        if (
            _is_dead(standing.state, task)
            and wanted.fits(queue, handler)
            and wanted.fits_time(task.at_ms)
            and wanted.error.casefold() in task.reason.casefold()
        ):
            row = TaskRow(id_text(task.id), "dead", queue or None, handler or None)
            row.attempt = standing.attempt if standing.state == "dead" else None
            row.ended, row.error = when(task.at_ms), task.reason
            rows.append(row)
    # Compare with half of PAGE_BYTES, because the log counts the bytes of encrypted tasks, which are longer.
    is_full = len(page) == wanted.limit or sum(len(task.message) for _, task in page) >= PAGE_BYTES // 2
    return rows, f"{page[-1][0]}.0" if is_full else None


def _is_dead(state: str, task: ParkedTask) -> bool:
    """Whether a parked task is a dead letter. A revived task is not; it is parked until the leader has
    appended it again. A task that the ledger does not know is a dead letter, because the ledger forgets dead
    tasks."""
    return state == "dead" or (state in ("new", "unallocated") and task.reason != BROUGHT_BACK)


def _names(task: ParkedTask) -> tuple[str, str]:
    try:
        batch = decode_task(task.message)
    except InvalidTask:
        return "", ""  # the task was parked because it cannot be decoded
    return batch.queue, batch.handler


async def _of_cancelled(node: NodeApi, wanted: WantedTasks) -> Found:
    """The newest cancelled tasks. There are no further pages."""
    events = await asyncio.to_thread(node.records.cancelled, CANCELLED_MAX)
    rows: dict[str, TaskRow] = {}
    for event in events:
        if not wanted.fits_time(event.at_ms):
            continue
        for task_id in event.ids:
            if len(rows) == wanted.limit:
                return list(rows.values()), None
            if node.ledger.describe(task_id).state == "cancelled":
                row = TaskRow(id_text(task_id), "cancelled", ended=when(event.at_ms))
                rows.setdefault(row.id, row)
    return list(rows.values()), None
