"""Finds out how long tasks that could run have been waiting, in this node's own partitions."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby, islice
from operator import attrgetter

import msgspec

from oncekeeper.errors import LogUnusable
from oncekeeper.log.delay_port import WHEN_ADMITTED_MS, WaitRow, fetch_heads
from oncekeeper.log.pages import EVER_MS
from oncekeeper.log.port import Fetched, TaskLog
from oncekeeper.node.api import NodeApi, PartitionStatus, cache_of
from oncekeeper.node.views.task.state import by_outcome
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.ledger import Ledger

KEPT_MS = 5000
LOOKED_AT = 100
ROWS = 1000
BYTES_MAX = 1 << 20


class _Oldest(msgspec.Struct):
    at_ms: int = 0
    by_queue: dict[str, int] = {}
    lines: tuple[int, Sequence[int]] = 0, ()  # see ``_of_lines``


async def oldest_waiting(node: NodeApi, now_ms: int) -> dict[str, int]:
    """Returns for each queue the time (epoch milliseconds) since which its oldest unstarted task could run.

    Queues without such tasks are left out. It reads the log, so the answer is kept for some seconds."""
    kept = cache_of(node, _Oldest)
    if not 0 <= now_ms - kept.at_ms < KEPT_MS:
        views = node.local_status().partitions
        numbers = [view.partition for view in views]
        before = kept.lines
        try:
            first = await node.with_log(lambda log: list(_first_unsettled(log, views)))
            heads, kept.lines = await node.with_log(lambda log: _of_lines(log, numbers, *before))
            first += heads
        except LogUnusable:
            first = []  # the node says elsewhere what is wrong with its log
        kept.by_queue = by_queue(node.ledger, first, now_ms)
        kept.at_ms = now_ms
    return kept.by_queue


def _first_unsettled(log: TaskLog, views: Sequence[PartitionStatus]) -> Iterator[Fetched]:
    """Yields the first tasks of each partition that are not settled, and the first that the node has not read.

    Runs in the log's thread."""
    ends = log.ends()
    for view in views:
        places = [(view.position, LOOKED_AT)] if view.waiting else []
        if ends.get(view.partition, 0) > view.frontier:
            places.append((view.frontier, 1))
        for offset, tasks_max in places:
            for item in log.read(view.partition, offset, tasks_max, BYTES_MAX):
                if isinstance(item, Fetched):
                    yield item


def _of_lines(
    log: TaskLog, partitions: Sequence[int], from_ms: int, oldest: Sequence[int]
) -> tuple[list[Fetched], tuple[int, list[int]]]:
    """Returns the first tasks of some values whose lines are in the store, and the last two arguments for the next
    call. Runs in the log's thread.

    The store does not know which of its rows is the oldest. So each call reads the next page, from the number
    ``from_ms`` on, and once more the lines that were the ``oldest`` so far."""
    delays = log.delays
    if not (partitions := sorted(delays.paused_counts().keys() & partitions)):
        return [], (0, [])
    start = WaitRow(max(from_ms, WHEN_ADMITTED_MS), -1, 0)
    page = delays.due(partitions, EVER_MS, start, ROWS)
    # The first row of a line may be that of its running task, so take two.
    lines = [list(islice(some, 2)) for _, some in islice(groupby(page, attrgetter("line")), LOOKED_AT)]
    next_ms = lines[-1][0].line + 2 if len(page) == ROWS or len(lines) == LOOKED_AT else 0
    lines += (delays.due(partitions, number + 1, WaitRow(number, -1, 0), 2) for number in oldest)
    heads = [
        (row.line, item)
        for row, item in fetch_heads(delays, sorted({row for line in lines for row in line}))
        if isinstance(item, Fetched)
    ]
    of_queues = {item.batch.queue: line for line, item in sorted(heads, key=lambda each: -_since_ms(each[1]))}
    return [item for _, item in heads], (next_ms, list(of_queues.values())[:LOOKED_AT])


def _since_ms(item: Fetched) -> int:
    # A task that a person has revived has a new place in the log, but its message still says when it was submitted
    # first.
    return max(item.stored_ms or item.batch.submitted_ms, item.batch.due_ms)


def by_queue(ledger: Ledger, found: Iterable[Fetched], now_ms: int) -> dict[str, int]:
    oldest: dict[str, int] = {}
    for item in found:
        batch = item.batch
        # Tasks that wait for others are not late.
        since = _since_ms(item)
        is_older = since <= min(now_ms, oldest.get(batch.queue, now_ms))
        if not batch.after and is_older and _is_new(ledger, item):
            oldest[batch.queue] = since
    return oldest


def _is_new(ledger: Ledger, item: Fetched) -> bool:
    """Whether one of these tasks was never claimed. Others may wait for their next attempt, or run."""
    return any(
        outcome is Outcome.UNALLOCATED  # the ledger here may be behind the log
        or (outcome is Outcome.NEW and ledger.describe(next(iter(part))).state == "new")
        for part, outcome in by_outcome(ledger, item.batch.ids)
    )
