"""Counts the tasks that have not ended, one by one.

The log and the store of delayed tasks say which tasks there are, and the ledger says the state of each. Lists of
tasks come from the same sources (node/views/search/search_waiting.py), so a count agrees with its list. The nodes'
own numbers cannot do that: a node does not know the queue of a task that it has not read, nor that somebody has
cancelled it.

A census reads every message, so it has a ``Budget``. If that is used up, its counts are lower bounds.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Mapping
from functools import partial
from typing import NamedTuple

from oncekeeper.dedup.ids import Ids, united
from oncekeeper.dedup.runmap import RunMap
from oncekeeper.log.delay_port import (
    WHEN_RESUMED_MS,
    Delayed,
    fetch_page,
    has_no_time,
    waits_for_tasks,
)
from oncekeeper.log.port import Fetched, Item, TaskLog, bytes_of
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.flows import parents_in
from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import LedgerAndLog
from oncekeeper.node.coordinator.base.slices import is_delayed
from oncekeeper.node.coordinator.waiting.dependents import look_before
from oncekeeper.raft.ledger.commands import Outcome
from oncekeeper.raft.ledger.ledger import Ledger

ROWS_AT_ONCE = 500
TASKS_AT_ONCE = 20_000
BYTES_AT_ONCE = 4 << 20
NUMBERS_AN_ENTRY = 50
"""Counting this many tasks of one batch takes about as long as counting a task that was submitted alone."""

_STATES = {
    Outcome.NEW: "waiting",
    Outcome.UNALLOCATED: "waiting",  # the ledger here may be behind the log
    Outcome.EARLY: "delayed",
    Outcome.HELD: "running",
}


class Budget(NamedTuple):
    entries: int
    bytes: int
    seconds: float


class CensusGroup(NamedTuple):
    """Tasks that are counted together. Waiting ones wait for "tasks", for their "queue", or could run."""

    partition: int
    queue: str
    state: str
    waits_for: str


class Census:
    def __init__(self) -> None:
        self.groups: Counter[CensusGroup] = Counter()
        self.is_whole = True
        self.entries = 0
        """How much work it was."""

    def count(self, **having: object) -> int:
        """Returns how many tasks are in the groups whose fields have these values."""
        return sum(
            count
            for group, count in self.groups.items()
            if all(getattr(group, name) == value for name, value in having.items())
        )


def due_ms_of(batch: TaskBatch, row: Delayed | None) -> int:
    """Returns the time before which these tasks do not start; 0 if there is none. A row of the store overrules the
    message, which still has the time from before a reschedule."""
    if row is not None:
        return 0 if has_no_time(row.due_ms) else row.due_ms
    return batch.due_ms if is_delayed(batch) else 0


def open_states(ledger: Ledger, ids: Ids, is_early: bool) -> Iterator[tuple[int, str]]:
    """Yields (count, state) for the ids in their order. The state is empty for suspects and for tasks that have
    ended. ``is_early``: their due time is ahead."""
    for span in ledger.classify(ids):
        state = _STATES.get(span.outcome, "")
        yield span.count, "delayed" if state == "waiting" and is_early else state


async def take_census(
    node: LedgerAndLog, starts: Mapping[int, int], budget: Budget, *, only_due: bool = False
) -> Census:
    """Counts the tasks of the partitions in ``starts``. Raises LogUnusable.

    ``starts``: for each partition, an offset below which all tasks have ended or are in the store. The caller must
    have read them before. Otherwise a task that moves from the log to the store meanwhile would be missed.
    ``only_due``: leaves out the rows of the store whose time is ahead. There may be millions of them.
    """
    census, seen = Census(), RunMap[bool]()
    size, until_s = 0, time.monotonic() + budget.seconds
    async for page in _pages(node, starts, only_due):
        if census.entries >= budget.entries or size >= budget.bytes or time.monotonic() > until_s:
            census.is_whole = False
            break
        size += page.size
        census.entries += page.entries
        for alike, ids in page.tasks.items():
            _count(node.ledger, census, alike, ids, seen)
        await asyncio.sleep(0)  # a log in memory never lets the event loop run
    return census


class _Alike(NamedTuple):
    partition: int
    queue: str
    is_early: bool
    after: Ids
    if_fails: str
    waits_for_flow: bool


class _Page(NamedTuple):
    tasks: dict[_Alike, Ids]
    entries: int
    size: int


def _count(ledger: Ledger, census: Census, alike: _Alike, ids: Ids, seen: RunMap[bool]) -> None:
    """A task may be in the store and in the log, or twice in the log. Only its first copy counts."""
    waits_for = "queue" if ledger.paused(alike.queue) else ""
    if alike.waits_for_flow:
        waits_for = "tasks"
    elif len(alike.after):
        head = TaskBatch(queue="", handler="", ids=ids, bodies=(), after=alike.after, if_fails=alike.if_fails)
        waits_for = "tasks" if look_before(ledger, head).awaited is not None else waits_for
    at = 0
    for count, was_seen in seen.spans(ids):
        for number, state in () if was_seen else open_states(ledger, ids.part(at, count), alike.is_early):
            if state:
                group = CensusGroup(
                    alike.partition, alike.queue, state, waits_for if state == "waiting" else ""
                )
                census.groups[group] += number
        at += count
    seen.set(ids, True)


async def _pages(node: LedgerAndLog, starts: Mapping[int, int], only_due: bool) -> AsyncIterator[_Page]:
    """Yields the tasks of the store, and then those of the log. In this order, a row overrules its message."""
    end_ms = 2 * WHEN_RESUMED_MS
    times = [(0, wall_ms()), (WHEN_RESUMED_MS - 1, end_ms)] if only_due else [(0, end_ms)]
    for from_ms, until_ms in times:
        after: Delayed | None = Delayed(from_ms, 0, 0)
        while after is not None:
            page, after = await node.with_log(partial(_stored, sorted(starts), until_ms, after))
            if page.entries:
                yield page
    ends = await node.with_log(lambda log: log.ends())
    for partition, offset in sorted(starts.items()):
        while offset < ends.get(partition, 0):
            page, following = await node.with_log(partial(_logged, partition, offset))
            if following == offset:
                break
            offset = following
            yield page


def _stored(
    partitions: list[int], until_ms: int, after: Delayed, log: TaskLog
) -> tuple[_Page, Delayed | None]:
    delays = log.delays
    having = delays.counts().keys() & partitions
    rows = delays.due(having, until_ms, after, ROWS_AT_ONCE) if having else []
    found, count = fetch_page(delays, rows) if rows else ([], 0)
    is_last = count == len(rows) < ROWS_AT_ONCE
    return _page([(row, item) for row, item in found]), None if is_last else rows[count - 1]


def _logged(partition: int, offset: int, log: TaskLog) -> tuple[_Page, int]:
    items = log.read(partition, offset, TASKS_AT_ONCE, BYTES_AT_ONCE)
    return _page([(None, item) for item in items]), items[-1].end if items else offset


def _page(found: list[tuple[Delayed | None, Item]]) -> _Page:
    """Joins the ids of tasks that are alike, so that the event loop has to ask the ledger only a few times."""
    parts: dict[_Alike, tuple[list[tuple[int, int]], list[bytes]]] = {}
    now_ms, entries = wall_ms(), len(found)
    for row, item in found:
        if isinstance(item, Fetched):
            batch = item.batch
            is_early = due_ms_of(batch, row) > now_ms
            # Only the owner of a flow's dependent knows whether it waits. If so, it soon gets such a row.
            in_flow = row is not None and waits_for_tasks(row.due_ms) and bool(parents_in(batch.after))
            alike = _Alike(item.partition, batch.queue, is_early, batch.after, batch.if_fails, in_flow)
            runs, keys = parts.setdefault(alike, ([], []))
            runs += batch.ids.runs
            keys += batch.ids.keys
            entries += len(batch) // NUMBERS_AN_ENTRY + len(batch.ids.keys) // 4
    tasks = {alike: united(Ids(tuple(runs), tuple(keys))) for alike, (runs, keys) in parts.items()}
    return _Page(tasks, entries, sum(bytes_of(item) for _, item in found))
