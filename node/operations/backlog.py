"""Counts the tasks that wait or run in each partition, for the status and for the metrics.

Both are asked often, so they take a census (census.py) only while there are few such tasks. Otherwise they
*estimate*: they add up what the partition's owner has in memory, what it has not read, and what the store has. That
takes no time, but a task that is not read yet counts as waiting, also if it is delayed or cancelled.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from oncekeeper.errors import LogUnusable
from oncekeeper.log.delay_port import WHEN_EXECUTED_MS, WHEN_RESUMED_MS, delays_of, when_resumed
from oncekeeper.log.port import LogByQueue, TaskLog
from oncekeeper.node.api import NodeApi, PartitionStatus
from oncekeeper.node.operations.census import Budget, take_census

COUNTED_MAX = 5_000
BUDGET = Budget(entries=2 * COUNTED_MAX, bytes=16 << 20, seconds=1.0)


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


def positions_of(log: TaskLog) -> Positions:
    """Reads the store before the ends: the proof in status.py needs this order. Runs in the log's thread."""
    delays = delays_of(log)
    stored, untimed = (delays.counts(), delays.paused_counts()) if delays is not None else ({}, {})
    ends = log.ends()
    queues = {number: log.queue_of(number) for number in ends} if isinstance(log, LogByQueue) else {}
    return Positions(ends, log.committed(), stored, untimed, queues)


def estimate(view: PartitionStatus, at: Positions) -> OpenTasks:
    """The owner has loaded some tasks of the store (``in_hand``), and counts those itself."""
    unread = max(0, at.ends.get(view.partition, 0) - view.frontier)
    stored = max(0, at.stored.get(view.partition, 0) - view.in_hand)
    untimed = min(stored, max(0, at.untimed.get(view.partition, 0) - view.in_hand_untimed))
    return OpenTasks(view.waiting + unread + untimed, view.delayed + stored - untimed, view.running)


async def backlogs(
    node: NodeApi, views: Mapping[int, PartitionStatus], at: Positions
) -> tuple[dict[int, OpenTasks], bool]:
    """Returns the tasks of each partition in ``views``, and whether these numbers are estimated."""
    estimated = {number: estimate(view, at) for number, view in views.items()}
    if not any(map(any, estimated.values())):
        return estimated, False
    starts = {number: view.position for number, view in views.items()}
    try:
        if sum(max(0, at.ends.get(p, 0) - starts[p]) + at.stored.get(p, 0) for p in views) <= COUNTED_MAX:
            census = await take_census(node, starts, BUDGET)
            if census.is_whole:
                return {
                    number: OpenTasks(
                        *(
                            census.count(partition=number, state=each)
                            for each in ("waiting", "delayed", "running")
                        ),
                        *(census.count(partition=number, waits_for=each) for each in ("queue", "tasks")),
                    )
                    for number in views
                }, False
        return await _with_reasons(node, estimated, at), True
    except LogUnusable:
        return estimated, True


async def _with_reasons(
    node: NodeApi, estimated: Mapping[int, OpenTasks], at: Positions
) -> dict[int, OpenTasks]:
    """Adds how many of the waiting tasks are paused, and how many wait for others."""
    paused_queues = node.ledger.paused_queues()

    def stored(log: TaskLog) -> tuple[list[dict[int, int]], dict[int, int]]:
        delays = delays_of(log)
        if delays is None or not at.untimed:
            return [], {}
        paused = [delays.untimed_counts(due_ms, due_ms + 1) for due_ms in map(when_resumed, paused_queues)]
        return paused, delays.untimed_counts(WHEN_EXECUTED_MS, 2 * WHEN_RESUMED_MS)

    of_paused, dependents = await node.with_log(stored)
    found = {}
    for number, backlog in estimated.items():
        dependent = min(backlog.waiting, dependents.get(number, 0))
        paused = backlog.waiting - dependent
        if at.queues.get(number) not in paused_queues:
            paused = min(paused, sum(counts.get(number, 0) for counts in of_paused))
        found[number] = backlog._replace(paused=paused, dependent=dependent)
    return found


def total(found: Mapping[int, OpenTasks]) -> OpenTasks:
    return OpenTasks(*map(sum, zip(*found.values(), strict=True)))
