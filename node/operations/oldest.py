"""Finds out how long tasks that could run have been waiting, in this node's own partitions."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from oncekeeper.errors import LogUnusable
from oncekeeper.log.port import Fetched, TaskLog
from oncekeeper.node.api import NodeApi, PartitionStatus
from oncekeeper.raft.ledger.commands import Outcome
from oncekeeper.raft.ledger.ledger import Ledger

KEPT_MS = 5000
LOOKED_AT = 100
BYTES_MAX = 1 << 20


async def oldest_waiting(node: NodeApi, now_ms: int) -> dict[str, int]:
    """Returns for each queue the time (epoch milliseconds) since which its oldest unstarted task could run.

    Queues without such tasks are left out. It reads the log, so the answer is kept for some seconds."""
    looked_ms, found = node.counts.oldest
    if not 0 <= now_ms - looked_ms < KEPT_MS:
        views = node.local_status().partitions
        try:
            first = await node.with_log(lambda log: list(_first_unsettled(log, views)))
        except LogUnusable:
            first = []  # the node says elsewhere what is wrong with its log
        found = by_queue(node.ledger, first, now_ms)
        node.counts.oldest = now_ms, found
    return found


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


def by_queue(ledger: Ledger, found: Iterable[Fetched], now_ms: int) -> dict[str, int]:
    oldest: dict[str, int] = {}
    for item in found:
        batch = item.batch
        # Tasks that wait for others are not late. A task that a person has revived has a new place in the log, but
        # its message still says when it was submitted first.
        since = max(item.stored_ms or batch.submitted_ms, batch.due_ms)
        if (
            not batch.after
            and since <= min(now_ms, oldest.get(batch.queue, now_ms))
            and _is_new(ledger, item)
        ):
            oldest[batch.queue] = since
    return oldest


def _is_new(ledger: Ledger, item: Fetched) -> bool:
    """Whether one of these tasks was never claimed. Others may wait for their next attempt, or run."""
    at = 0
    for span in ledger.classify(item.batch.ids):
        if span.outcome is Outcome.UNALLOCATED:
            return True  # the ledger here may be behind the log
        if span.outcome is Outcome.NEW:
            (first,) = item.batch.part(at, 1).ids
            if ledger.describe(first).state == "new":
                return True
        at += span.count
    return False
