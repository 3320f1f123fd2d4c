"""Counts the tasks that have not ended, one by one.

The log and the store of delayed tasks say which tasks there are, and ``statuses`` the state of each. Lists of
tasks come from the same sources (node/views/search/search_waiting.py), so a count agrees with its list. The nodes'
own numbers cannot do that: a node does not know the queue of a task that it has not read, nor that somebody has
cancelled it.

A census reads every message, so it has a ``Budget``. If that is used up, its counts are lower bounds.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from oncekeeper.dedup.claims import cut
from oncekeeper.dedup.ids import Ids, united
from oncekeeper.dedup.runmap import RunMap
from oncekeeper.log.delay_port import (
    WHEN_ADMITTED_MS,
    WHEN_RESUMED_MS,
    WaitRow,
    WaitsFor,
)
from oncekeeper.log.pages import EVER_MS, Entry, PageCursor, PartitionCursor, StoreCursor, pages
from oncekeeper.log.port import TaskLog, bytes_of
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.flows import parents_in
from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import LedgerAndLog
from oncekeeper.node.views.task.dependencies import Dependencies
from oncekeeper.node.views.task.state import PENDING, Circumstances, Reason, ShownState, due_ms_of, statuses
from oncekeeper.raft.ledger.ledger import Ledger

ROWS_AT_ONCE = 500
TASKS_AT_ONCE = 20_000
BYTES_AT_ONCE = 4 << 20
NUMBERS_AN_ENTRY = 50
"""Counting this many tasks of one batch takes about as long as counting a task that was submitted alone."""


class Budget(NamedTuple):
    entries: int
    bytes: int
    seconds: float


class CensusGroup(NamedTuple):
    """Tasks that are counted together. Each has one reason: a dependent counts as such also if it is paused."""

    partition: int
    queue: str
    state: ShownState
    reason: Reason


@dataclass
class Census:
    groups: Counter[CensusGroup] = field(default_factory=Counter)
    is_whole: bool = True
    entries: int = 0
    """How much work it was."""
    times: Counter[tuple[CensusGroup, int]] = field(default_factory=Counter)
    """The tasks of each group by a time (epoch): when delayed ones are due, and since when the others are."""
    ends: dict[int, int] = field(default_factory=dict)
    """Those of the partitions, up to which it has read."""
    seen: RunMap[bool] = field(default_factory=RunMap)

    def count(self, **having: object) -> int:
        """Returns how many tasks are in the groups whose fields have these values."""
        return sum(
            count
            for group, count in self.groups.items()
            if all(getattr(group, name) == value for name, value in having.items())
        )


async def take_census(
    node: LedgerAndLog,
    starts: Mapping[int, int],
    budget: Budget,
    *,
    only_due: bool = False,
    rows: PageCursor[list[Entry]] | None = None,
    with_times: bool = False,
) -> Census:
    """Counts the tasks of all partitions. Raises LogUnusable.

    ``starts``: for each partition, an offset below which all tasks have ended or are in the store. The caller must
    have read them before. Otherwise a task that moves from the log to the store meanwhile would be missed.
    ``only_due``: leaves out the rows of the store whose time is ahead. There may be millions of them.
    ``rows``: reads the store, if the caller wants to leave out other rows.
    ``with_times``: makes ``Census.times`` exact. That takes longer, because fewer tasks are counted together.
    """
    census = Census()
    dependencies = Dependencies(node)
    store = StoreCursor(ROWS_AT_ONCE, with_bodies=True)
    due = store._replace(until_ms=wall_ms()), store._replace(after=WaitRow(WHEN_RESUMED_MS - 1, 0, 0))
    # Rows outside of lines keep their order, because the earliest row of a task says what its state is.
    whole = store._replace(any_order_from_ms=WHEN_ADMITTED_MS)
    last: list[tuple[_Alike, Ids]] = []
    size = 0
    until_s = time.monotonic() + budget.seconds
    async for page in _pages(node, due if only_due else [rows or whole], starts, census.ends, with_times):
        if not page.entries:
            continue
        if census.entries >= budget.entries or size >= budget.bytes or time.monotonic() > until_s:
            census.is_whole = False
            break
        size += page.size
        census.entries += page.entries
        for alike, ids in page.tasks.items():
            if alike.due_ms and alike.row is None:
                last.append((alike, ids))  # a copy that was enqueued overrules them
            else:
                await _count(node.ledger, dependencies, census, alike, ids)
        await asyncio.sleep(0)  # a log in memory never lets the event loop run
    for alike, ids in last:
        await _count(node.ledger, dependencies, census, alike, ids)
        await asyncio.sleep(0)
    return census


class _Alike(NamedTuple):
    partition: int
    queue: str
    due_ms: int
    after: Ids
    if_fails: str
    row: WaitsFor | None  # None: they are not in the store
    at_ms: int  # when they are or were due, in whole seconds if that is past; 0 if nobody asks


class _Page(NamedTuple):
    tasks: dict[_Alike, Ids]
    entries: int
    size: int


async def _pages(
    node: LedgerAndLog,
    store: Sequence[PageCursor[list[Entry]]],
    starts: Mapping[int, int],
    ends: dict[int, int],
    with_times: bool,
) -> AsyncIterator[_Page]:
    """Yields the tasks of the store, and then those of the log. In this order, a row overrules its message. In
    between it fills ``ends``."""
    async for page in pages(node.with_log, *(_Grouping(cursor, with_times) for cursor in store)):
        yield page
    ends |= await node.with_log(lambda log: log.ends())
    for partition, offset in sorted(starts.items()):
        if offset < ends.get(partition, 0):
            cursor = PartitionCursor(partition, offset, TASKS_AT_ONCE, BYTES_AT_ONCE, ends[partition])
            async for page in pages(node.with_log, _Grouping(cursor, with_times)):
                yield page


class _Grouping(NamedTuple):
    """Joins the ids of tasks that are alike while it reads, so that the event loop asks the ledger only a few
    times."""

    cursor: PageCursor[list[Entry]]
    with_times: bool

    def read(self, log: TaskLog) -> tuple[_Page, _Grouping | None]:
        found, following = self.cursor.read(log)
        parts: dict[_Alike, tuple[list[tuple[int, int]], list[bytes]]] = {}
        now_ms = wall_ms()
        entries = len(found)
        for item, row in found:
            batch = item.batch
            exact_ms = due_ms_of(batch, row)
            due_ms = EVER_MS if exact_ms > now_ms else 0  # the exact time would split the groups
            at_ms = 0
            if self.with_times:
                at_ms = (
                    exact_ms if due_ms else max(exact_ms, item.stored_ms or batch.submitted_ms) // 1000 * 1000
                )
            reason = row.reason if row else None
            alike = _Alike(item.partition, batch.queue, due_ms, batch.after, batch.if_fails, reason, at_ms)
            runs, keys = parts.setdefault(alike, ([], []))
            runs += batch.ids.runs
            keys += batch.ids.keys
            entries += len(batch) // NUMBERS_AN_ENTRY + len(batch.ids.keys) // 4
        tasks = {alike: united(Ids(tuple(runs), tuple(keys))) for alike, (runs, keys) in parts.items()}
        page = _Page(tasks, entries, sum(bytes_of(item) for item, _ in found))
        return page, None if following is None else self._replace(cursor=following)


async def _count(ledger: Ledger, dependencies: Dependencies, census: Census, alike: _Alike, ids: Ids) -> None:
    """Counts only the first copy of a task. The copies come in the order of ``Whereabouts.current``."""
    head = TaskBatch(handler="", ids=ids, bodies=(), after=alike.after, if_fails=alike.if_fails)
    dependency = dependencies.reason(head)
    if parents_in(alike.after) and not alike.due_ms:
        if alike.row is WaitsFor.TASKS:
            dependency = Reason.DEPENDENCY  # the partition's owner has walked the flow
        elif not dependency:
            await dependencies.load_briefly([head])
            dependency = dependencies.reason(head)
    known = Circumstances(alike.queue, alike.due_ms, dependency)
    now_ms = wall_ms()
    for some, _, was_seen in cut(ids, census.seen.spans(ids)):
        for part, (state, reason, due_ms) in () if was_seen else statuses(ledger, some, known, now_ms):
            if state in PENDING or state is ShownState.RUNNING:
                main = Reason.DEPENDENCY if Reason.DEPENDENCY in reason else reason
                group = CensusGroup(alike.partition, alike.queue, state, main)
                census.groups[group] += len(part)
                # The ledger's clock may stand still, so a row or a message knows better when a task is due.
                is_by_ledger = (
                    state is ShownState.DELAYED and not alike.due_ms and alike.row is not WaitsFor.TIME
                )
                census.times[group, due_ms if is_by_ledger else alike.at_ms] += len(part)
    census.seen.set(ids, True)
