"""Counts the tasks that wait or run in each partition, for the status and for the metrics.

Both are asked often, so they take a census (census.py) only while there are few such tasks. Otherwise they
*estimate*: they add up what the partition's owner has in memory, what it has not read, and what the store has. That
takes no time, but a task that is not read yet counts as waiting, also if it is delayed or cancelled.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from functools import partial
from typing import NamedTuple

import msgspec

from oncekeeper.errors import LogUnusable
from oncekeeper.log.delay_port import WHEN_ADMITTED_MS, WHEN_EXECUTED_MS, when_resumed
from oncekeeper.log.port import TaskLog
from oncekeeper.node.api import NodeApi, PartitionStatus, cache_of
from oncekeeper.node.views.counts.census import Budget, Census, take_census
from oncekeeper.node.views.task.state import Reason, ShownState

COUNTED_MAX = 5_000
COUNTED_MAX_IF_BUSY = 500
BUSY_TASKS_PER_S = 100
BUDGET = Budget(entries=2 * COUNTED_MAX, bytes=16 << 20, seconds=1.0)
KEPT_FROM = 1_000
KEPT_S_A_TASK = 30e-6


class Positions(msgspec.Struct, frozen=True):
    """What the log says of each partition."""

    ends: dict[int, int]
    committed: dict[int, int]
    stored: dict[int, int] = {}
    untimed: dict[int, int] = {}
    """Those of ``stored`` that have no due time."""
    queues: dict[int, str] = {}
    """Empty if the log mixes the queues in its partitions."""


class OpenTasks(NamedTuple):
    """The tasks of one partition. ``paused`` and ``dependent`` are parts of ``waiting``."""

    waiting: int = 0
    delayed: int = 0
    running: int = 0
    paused: int = 0
    dependent: int = 0


class _Pace(msgspec.Struct):
    since_s: float = 0.0
    executed: int = 0  # at that time
    is_busy: bool = False


class _UntimedShares(dict[tuple[int, int], tuple[float, float]]):
    """For a partition and a special due time: until when the share is used again, and the share."""


def positions_of(log: TaskLog) -> Positions:
    """Reads the store before the ends: the proof in node/views/cluster/status.py needs this order. Runs in the
    log's thread."""
    stored = log.delays.counts()
    untimed = log.delays.paused_counts()
    ends = log.ends()
    queues = {number: queue for number in ends if (queue := log.queue_of(number)) is not None}
    return Positions(ends, log.committed(), stored, untimed, queues)


def estimate(view: PartitionStatus, at: Positions) -> OpenTasks:
    """The owner has loaded some tasks of the store (``in_hand``), and counts those itself."""
    unread = max(0, at.ends.get(view.partition, 0) - view.frontier)
    stored = max(0, at.stored.get(view.partition, 0) - view.in_hand)
    untimed = min(stored, max(0, at.untimed.get(view.partition, 0) - view.in_hand_untimed))
    return OpenTasks(view.waiting + unread + untimed, view.delayed + stored - untimed, view.running)


def counted_max(node: NodeApi) -> int:
    """Returns how many tasks one request may count. Counting takes processor time from running tasks, and the
    console asks each second, so it is fewer while the cluster executes many."""
    pace = cache_of(node, _Pace)
    now_s = time.monotonic()
    if (passed_s := now_s - pace.since_s) >= 1:
        executed = node.ledger.counts().executed
        pace.is_busy = bool(pace.since_s) and executed - pace.executed >= BUSY_TASKS_PER_S * passed_s
        pace.since_s = now_s
        pace.executed = executed
    return COUNTED_MAX_IF_BUSY if pace.is_busy else COUNTED_MAX


async def backlogs(
    node: NodeApi, views: Mapping[int, PartitionStatus], at: Positions
) -> tuple[dict[int, OpenTasks], bool]:
    """Returns the tasks of each partition in ``views``, and whether these numbers are estimated."""
    estimated = {number: estimate(view, at) for number, view in views.items()}
    if not any(map(any, estimated.values())):
        return estimated, False
    # Read the partitions of other nodes, too. A task that was cancelled and retried may stand in two partitions,
    # and only one of their owners may count it.
    starts = {number: at.committed.get(number, 0) for number in at.ends}
    starts |= {number: view.position for number, view in views.items()}
    to_read = sum(max(0, at.ends.get(p, 0) - start) + at.stored.get(p, 0) for p, start in starts.items())
    try:
        if to_read <= counted_max(node):
            census = await take_census(node, starts, BUDGET)
            if census.is_whole:
                return {number: _counted(census, number) for number in views}, False
        return await _with_reasons(node, estimated, at), True
    except LogUnusable:
        return estimated, True


def _counted(census: Census, partition: int) -> OpenTasks:
    count = partial(census.count, partition=partition)
    states = (count(state=each) for each in (ShownState.WAITING, ShownState.DELAYED, ShownState.RUNNING))
    return OpenTasks(*states, *(count(reason=each) for each in (Reason.PAUSE, Reason.DEPENDENCY)))


async def _with_reasons(
    node: NodeApi, estimated: Mapping[int, OpenTasks], at: Positions
) -> dict[int, OpenTasks]:
    """Adds how many of the waiting tasks are paused, and how many wait for others."""
    paused_queues = node.ledger.paused_queues()
    found = {}
    for number, backlog in estimated.items():
        dependent = await _stored(node, at, number, WHEN_EXECUTED_MS, WHEN_ADMITTED_MS - 1)
        dependent = min(backlog.waiting, dependent)
        paused = backlog.waiting - dependent
        if at.queues.get(number) not in paused_queues:
            paused = min(
                paused, sum([await stored_of_paused(node, at, number, each) for each in paused_queues])
            )
        found[number] = backlog._replace(paused=paused, dependent=dependent)
    return found


async def stored_of_paused(node: NodeApi, at: Positions, partition: int, queue: str) -> int:
    """Returns about how many tasks of a paused queue the store has in this partition. Raises LogUnusable."""
    return await _stored(node, at, partition, when_resumed(queue), when_resumed(queue) + 1)


async def _stored(node: NodeApi, at: Positions, partition: int, low_ms: int, high_ms: int) -> int:
    """The store must look at each row, in a thread that running tasks need, too. So it is asked for one partition
    at a time, and a large count is used again for a while, as a share of all tasks without a due time."""
    if not (untimed := at.untimed.get(partition, 0)):
        return 0
    kept = cache_of(node, _UntimedShares)
    now_s = time.monotonic()
    until_s, share = kept.get((partition, low_ms), (0.0, 0.0))
    if now_s < until_s:
        return round(share * untimed)
    count = await node.with_log(lambda log: log.delays.untimed_count(partition, low_ms, high_ms))
    if count >= KEPT_FROM:
        kept_s = sum(at.untimed.values()) * KEPT_S_A_TASK
        kept[partition, low_ms] = now_s + kept_s, min(1.0, count / untimed)
    return count


def total(found: Mapping[int, OpenTasks]) -> OpenTasks:
    return OpenTasks(*map(sum, zip(*found.values(), strict=True)))
