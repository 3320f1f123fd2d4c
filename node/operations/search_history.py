"""Searches the attempts that have ended: in the histories of all nodes, or in PostgreSQL. Newest first."""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable, Iterable
from itertools import islice
from operator import itemgetter
from typing import TYPE_CHECKING

import msgspec

from oncekeeper.dedup.ids import id_text
from oncekeeper.node.api import ApiError, NodeApi, ask_all, fresh
from oncekeeper.node.history.model import (
    GAVE_UP,
    Attempt,
    Ending,
    HistoryAway,
    NoCursor,
    Page,
    SearchTooLong,
    TaskFilter,
)
from oncekeeper.node.operations.lookup import (
    DATABASE,
    ended_as,
    is_dead_since,
    state_of,
)
from oncekeeper.node.operations.texts import when
from oncekeeper.node.operations.wanted_tasks import Found, TaskRow, WantedTasks

if TYPE_CHECKING:
    from oncekeeper.node.history.postgres import HistoryDatabase


PagePath = Callable[[str, bool], str]
"""Returns the path at which another node serves its own page of this search. The arguments are the cursor, and
whether to search only the rows that are not in PostgreSQL yet."""


def _filter(wanted: WantedTasks) -> TaskFilter:
    endings: tuple[Ending, ...] = ()
    if wanted.cause:
        endings = GAVE_UP if wanted.state == "dead" else ()
    elif wanted.state == "executed":
        endings = Ending.DONE, Ending.LAPSED
    return TaskFilter(
        endings, wanted.queue, wanted.handler, wanted.since, wanted.until, wanted.error, wanted.cause
    )


def own_page(node: NodeApi, wanted: WantedTasks, after: str) -> Page:
    """Blocks on the disk: call it in a thread."""
    above = (node.records.copied or 0) if wanted.uncopied else 0
    return node.records.search(_filter(wanted), wanted.limit, after or None, above=above)


async def of_history(
    node: NodeApi, path: PagePath, wanted: WantedTasks
) -> tuple[list[TaskRow], str | None, dict[str, str]]:
    """If the history goes to PostgreSQL: returns first what is not there yet, and then what is there.

    Without PostgreSQL, or while it is away, the nodes' files answer.
    """
    source, _, after = wanted.after.rpartition("~")
    if node.history is None or (wanted.after and not source):
        return await of_files(node, path, wanted, wanted.after)
    rows: list[TaskRow] = []
    silent: dict[str, str] = {}
    if source != "all":
        rows, following, silent = await of_files(node, path, wanted, after, uncopied=True)
        if following is not None:
            return rows, f"new~{following}", silent
        after = ""
        if len(rows) == wanted.limit:
            return rows, "all~", silent
    try:
        old, following = await _of_database(node, node.history, wanted, after, wanted.limit - len(rows))
    except HistoryAway as error:
        if wanted.after:
            raise ApiError(503, f"{error}; the first page comes from the nodes' files") from None
        rows, following, silent = await of_files(node, path, wanted, "")
        return rows, following, silent | {DATABASE: str(error)}
    known = {row.id for row in rows}  # these may have been copied meanwhile
    return rows + [row for row in old if row.id not in known], following, silent


async def _of_database(
    node: NodeApi, database: HistoryDatabase, wanted: WantedTasks, after: str, limit: int
) -> Found:
    try:
        page = await database.ask(database.search, _filter(wanted), limit, after or None)
    except SearchTooLong as error:
        raise ApiError(503, str(error)) from None
    rows = _rows(node, wanted, page.attempts)
    return rows, None if page.next is None else f"all~{page.next}"


async def of_files(
    node: NodeApi, path: PagePath, wanted: WantedTasks, after: str, *, uncopied: bool = False
) -> tuple[list[TaskRow], str | None, dict[str, str]]:
    """Merges a page of every node by time. ``next`` has a cursor for each node, so that no task is left
    out."""
    cursors = _cursors(after)
    me = node.identity.node
    wanted = msgspec.structs.replace(wanted, uncopied=uncopied)
    pages = {me: await asyncio.to_thread(own_page, node, wanted, cursors.get(me, ""))}
    answers, silent = await ask_all(node, lambda name: path(cursors.get(name, ""), uncopied), Page)
    pages |= answers
    if not wanted.after:
        # Other nodes may have recorded ends that our ledger lacks yet. The cursors would pass these tasks unseen.
        await fresh(node)
    # The merge takes a prefix of each node's page, so one cursor for each node is enough.
    newest_first = heapq.merge(*(_entries(name, page) for name, page in pages.items()), key=itemgetter(0))
    merged = list(islice(newest_first, wanted.limit))
    for _, name, at in merged:
        cursors[name] = pages[name].places[at]
    more = len(merged) < sum(len(page.attempts) for page in pages.values()) or any(
        page.next for page in pages.values()
    )
    following = ",".join(f"{name}:{place}" for name, place in sorted(cursors.items())) if more else None
    return _rows(node, wanted, [pages[name].attempts[at] for _, name, at in merged]), following, silent


def _rows(node: NodeApi, wanted: WantedTasks, attempts: Iterable[Attempt]) -> list[TaskRow]:
    """A row for each task, of its newest attempt."""
    rows: dict[str, TaskRow] = {}
    for attempt in attempts:
        row = _attempt_row(node, attempt)
        if wanted.state and row.state != wanted.state:
            continue
        # A task that was retried may have failed again, for another cause.
        if wanted.state != "dead" or is_dead_since(node.ledger, next(iter(attempt.ids)), attempt.fence):
            rows.setdefault(row.id, row)
    return list(rows.values())


def _entries(name: str, page: Page) -> list[tuple[int, str, int]]:
    return [(-attempt.ended_ms, name, at) for at, attempt in enumerate(page.attempts)]


def _attempt_row(node: NodeApi, attempt: Attempt) -> TaskRow:
    task_id = next(iter(attempt.ids))
    state = state_of(node.ledger, task_id, in_log=False)
    return TaskRow(
        id=id_text(task_id), state=ended_as(attempt) if state == "unknown" else state, queue=attempt.queue,
        handler=attempt.handler, attempt=attempt.attempt, node=attempt.node, started=when(attempt.started_ms),
        ended=when(attempt.ended_ms), error=attempt.error or None,
    )  # fmt: skip


def _cursors(after: str) -> dict[str, str]:
    cursors: dict[str, str] = {}
    for part in after.split(",") if after else ():
        name, colon, place = part.partition(":")
        if not colon:
            raise NoCursor(after)
        cursors[name] = place
    return cursors
