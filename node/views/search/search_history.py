"""Searches the attempts that have ended: in the histories of all nodes, or in PostgreSQL. Newest first."""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import islice
from operator import itemgetter
from typing import TYPE_CHECKING

import msgspec

from oncekeeper.dedup.ids import TaskId
from oncekeeper.errors import LogUnusable
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import ApiError, NodeApi
from oncekeeper.node.fan_out import MissingAnswer, ask_all
from oncekeeper.node.history.model import (
    GAVE_UP,
    Attempt,
    Ending,
    EventKind,
    HistoryAway,
    NoCursor,
    Page,
    RecordedEvent,
    SearchTooLong,
    TaskFilter,
)
from oncekeeper.node.views.search.search_decided import executed_by_evidence
from oncekeeper.node.views.search.wanted_tasks import Found, TaskRow, WantedTasks, task_row
from oncekeeper.node.views.task.current_states import current_statuses
from oncekeeper.node.views.task.inquiry import Inquiry
from oncekeeper.node.views.task.shared_history import DATABASE, shared_history
from oncekeeper.node.views.task.state import (
    Circumstances,
    TaskStatus,
    is_dead_since,
    state_in_history,
    status_of,
)
from oncekeeper.node.views.task.texts import when

if TYPE_CHECKING:
    from oncekeeper.node.history.postgres import HistoryDatabase


PagePath = Callable[[str, bool], str]
"""Returns the path at which another node serves its own page of this search. The arguments are the cursor, and
whether to search only the rows that are not in PostgreSQL yet."""

EVIDENCE = "!"
"""In a cursor, this stands for the tasks that count as executed after a doubt. No node has such a name."""


def _filter(wanted: WantedTasks) -> TaskFilter:
    endings: tuple[Ending, ...] = ()
    if wanted.cause or wanted.error:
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


async def of_history(inquiry: Inquiry, path: PagePath, wanted: WantedTasks) -> Found:
    """If the history goes to PostgreSQL: returns first what is not there yet, and then what is there.

    Without PostgreSQL, or while it is away, the nodes' files answer.
    """
    database = inquiry.node.history
    source, _, after = wanted.after.rpartition("~")
    if database is None or (wanted.after and not source):
        return await _of_files(inquiry, path, wanted, wanted.after)
    rows: list[TaskRow] = []
    if source != "all":
        rows, following = await _of_files(inquiry, path, wanted, after, uncopied=True)
        if following is not None:
            return rows, f"new~{following}"
        after = ""
        if len(rows) == wanted.limit:
            return rows, "all~"
    try:
        old, following = await _of_database(inquiry, database, wanted, after, wanted.limit - len(rows))
    except HistoryAway as error:
        if wanted.after:
            raise ApiError(503, f"{error}; the first page comes from the nodes' files") from None
        inquiry.silent[DATABASE] = MissingAnswer(str(error))
        return await _of_files(inquiry, path, wanted, "")
    known = {row.id for row in rows}  # these may have been copied meanwhile
    return rows + [row for row in old if row.id not in known], following


async def of_files_first(inquiry: Inquiry, path: PagePath, wanted: WantedTasks) -> Found:
    """Like ``of_history``, but asks PostgreSQL only for what no node's file has. So nodes with disks can give all
    pages while it is away."""
    if shared_history(inquiry.node) is not None:
        return await of_history(inquiry, path, wanted)
    return await _of_files(inquiry, path, wanted, wanted.after, rest_in=inquiry.node.history)


async def _of_database(
    inquiry: Inquiry, database: HistoryDatabase, wanted: WantedTasks, after: str, limit: int
) -> Found:
    place, _, of_evidence = after.partition(EVIDENCE)
    try:
        page = await database.ask(database.search, _filter(wanted), limit, place or None)
    except SearchTooLong as error:
        raise ApiError(503, str(error)) from None
    await inquiry.catch_up()  # as in ``_of_files``
    pages = {DATABASE: page}
    cursors = {DATABASE: place, EVIDENCE: of_evidence}
    if _wants_all_executed(wanted):
        pages[EVIDENCE] = await executed_by_evidence(inquiry, wanted, of_evidence)
    attempts, more = _merged(pages, cursors, limit)
    following = f"all~{cursors[DATABASE]}{EVIDENCE}{cursors[EVIDENCE]}".removesuffix(EVIDENCE)
    return await _rows(inquiry, wanted, attempts), following if more else None


def _wants_all_executed(wanted: WantedTasks) -> bool:
    return wanted.state == "executed" and not (wanted.cause or wanted.error)


async def _of_files(
    inquiry: Inquiry,
    path: PagePath,
    wanted: WantedTasks,
    after: str,
    *,
    uncopied: bool = False,
    rest_in: HistoryDatabase | None = None,
) -> Found:
    """Merges a page of every node by time. ``next`` has a cursor for each node, so that no task is left
    out. ``rest_in`` answers for the nodes that are gone."""
    node = inquiry.node
    cursors = _cursors(after)
    me = node.identity.node
    wanted = msgspec.structs.replace(wanted, uncopied=uncopied)
    pages = {me: await asyncio.to_thread(own_page, node, wanted, cursors.get(me, ""))}
    answers, silent = await ask_all(node, lambda name: path(cursors.get(name, ""), uncopied), Page)
    pages |= answers
    inquiry.silent |= silent
    if rest_in is not None:
        rest = msgspec.structs.replace(_filter(wanted), except_nodes=tuple(pages))
        try:
            pages[DATABASE] = await rest_in.ask(rest_in.search, rest, wanted.limit, cursors.get(DATABASE))
        except (HistoryAway, SearchTooLong) as error:
            inquiry.silent[DATABASE] = MissingAnswer(str(error))
    # Other nodes may have recorded ends that our ledger lacks yet. The cursors would pass these tasks unseen.
    await inquiry.catch_up()
    if _wants_all_executed(wanted) and not uncopied:
        pages[EVIDENCE] = await executed_by_evidence(inquiry, wanted, cursors.get(EVIDENCE, ""))
    attempts, more = _merged(pages, cursors, wanted.limit)
    following = ",".join(f"{name}:{place}" for name, place in sorted(cursors.items())) if more else None
    return await _rows(inquiry, wanted, attempts), following


def _merged(pages: dict[str, Page], cursors: dict[str, str], limit: int) -> tuple[list[Attempt], bool]:
    """Returns the newest attempts of all pages, and whether there are more. Moves ``cursors`` behind them.

    It takes a prefix of each page, so one cursor for each is enough."""
    left = {name: len(page.attempts) for name, page in pages.items()}
    newest_first = heapq.merge(*(_entries(name, page) for name, page in pages.items()), key=itemgetter(0))
    attempts: list[Attempt] = []
    for _, name, at in islice(newest_first, limit):
        if any(page.next and not left[source] for source, page in pages.items()):
            break  # the next page of that source may have newer attempts than this one
        attempts.append(pages[name].attempts[at])
        cursors[name] = pages[name].places[at]
        left[name] -= 1
    cursors |= {name: page.next for name, page in pages.items() if page.next and not left[name]}
    return attempts, any(left.values()) or any(page.next for page in pages.values())


async def _rows(inquiry: Inquiry, wanted: WantedTasks, attempts: Sequence[Attempt]) -> list[TaskRow]:
    """Returns a row for each task, of its newest attempt that matches."""
    node = inquiry.node
    current = await _statuses(node, attempts)
    found = [
        (each, _attempt_row(each, current[_id(each)]))
        for each in attempts
        if wanted.fits_status(current[_id(each)])
    ]
    others = [attempt for attempt, _ in found if attempt.ending is not Ending.DONE]
    if wanted.state == "dead":
        # A task that was retried may have failed again, for another cause.
        earlier = [each for each in others if not is_dead_since(node.ledger, _id(each), each.fence)]
    elif _wants_all_executed(wanted):
        events = await inquiry.events(list(set(map(_id, others))))
        earlier = [each for each in others if _was_decided(each, events[_id(each)])]
    else:
        # The later attempt of a task may have been on an earlier page.
        matches = _filter(wanted).matches
        all_of = await inquiry.attempts(list(set(map(_id, others))))
        earlier = [
            each
            for each in others
            if any(one.fence > each.fence and matches(one) for one in all_of[_id(each)])
        ]
    left_out = {(_id(each), each.fence, each.ending) for each in earlier}
    rows: dict[str, TaskRow] = {}
    for attempt, row in found:
        if (_id(attempt), attempt.fence, attempt.ending) not in left_out:
            rows.setdefault(row.id, row)
    return list(rows.values())


def _id(attempt: Attempt) -> TaskId:
    return next(iter(attempt.ids))


def _was_decided(attempt: Attempt, events: Sequence[RecordedEvent]) -> bool:
    """Whether evidence has decided about this attempt. Then the task is listed with that decision, or with a later
    attempt."""
    return any(event.kind is EventKind.RESOLVED and event.fence == attempt.fence for event in events)


def _entries(name: str, page: Page) -> list[tuple[int, str, int]]:
    return [(-attempt.ended_ms, name, at) for at, attempt in enumerate(page.attempts)]


async def _statuses(node: NodeApi, attempts: Sequence[Attempt]) -> dict[TaskId, TaskStatus]:
    """Takes the newest attempt first. Asks the log only about the tasks that wait for another attempt."""
    found = {}
    now_ms = wall_ms()
    for each in reversed(attempts):
        known = Circumstances(each.queue, if_new=state_in_history([each]))
        found[_id(each)] = status_of(node.ledger, _id(each), known, now_ms)
    again = {
        _id(each): TaskBatch(queue=each.queue, handler=each.handler, ids=each.ids, bodies=())
        for each in attempts
        if node.ledger.describe(_id(each)).state == "waiting"
    }
    with suppress(LogUnusable):  # people need the list most when something is wrong
        found |= await current_statuses(node, again)
    return found


def _attempt_row(attempt: Attempt, status: TaskStatus) -> TaskRow:
    return msgspec.structs.replace(
        task_row(_id(attempt), status), queue=attempt.queue or None,
        handler=attempt.handler or None, attempt=attempt.attempt or None, node=attempt.node or None,
        started=when(attempt.started_ms), ended=when(attempt.ended_ms), error=attempt.error or None,
    )  # fmt: skip


def _cursors(after: str) -> dict[str, str]:
    cursors: dict[str, str] = {}
    for part in after.split(",") if after else ():
        name, colon, place = part.partition(":")
        if not colon:
            raise NoCursor(after)
        cursors[name] = place
    return cursors
