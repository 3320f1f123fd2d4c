"""Counts the tasks that need a worker now, in the whole cluster. An autoscaler sizes the workers by this number.

The count comes from the log and the ledger (census.py), so it does not depend on a worker, nor on other nodes. If
there are too many tasks to read them all, the nodes add what they have in memory. The result is then a lower bound.

An autoscaler that is told 0 stops all workers. So 0 is answered only if it is known to be true. Only a worker can
see the rows of an outbox, so one worker of its application is always needed. If the answer were 0 while that one
finds no rows, the autoscaler would stop it and start it again, for ever.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Set
from typing import Annotated

import msgspec
from msgspec import Meta

from oncekeeper.node.api import NodeApi, Unavailable, fresh
from oncekeeper.node.views.counts.census import Budget, take_census
from oncekeeper.node.views.counts.queues import list_queues
from oncekeeper.node.views.task.state import Reason, ShownState

BUDGET = Budget(entries=20_000, bytes=32 << 20, seconds=1.0)
OUTBOX_S = 1.0


class BacklogAnswer(msgspec.Struct, omit_defaults=True):
    backlog: Annotated[int, Meta(description="the sum of the other numbers")]
    waiting: Annotated[int, Meta(description="tasks that are due, and not paused or waiting for others")]
    running: int
    in_doubt: Annotated[
        int, Meta(description="tasks of all queues that wait for no person: their checks need a worker")
    ]
    more: Annotated[bool, Meta(description="not all tasks were counted: the numbers are lower bounds")]
    outbox: Annotated[
        int,
        Meta(
            description="1 if no task needs a worker, but an outbox has rows or needs one to watch it; else absent"
        ),
    ] = 0


async def count_demand(node: NodeApi, queues: Set[str]) -> BacklogAnswer:
    """``queues``: empty means all. Raises Unavailable or LogUnusable if the number cannot be known."""
    if not await fresh(node):
        raise Unavailable("the backlog is not known: this node reaches no majority of the nodes")
    committed, ends = await node.with_log(lambda log: (log.committed(), log.ends()))
    starts = {partition: committed.get(partition, 0) for partition in ends}
    census = await take_census(node, starts, BUDGET, only_due=True)
    waiting = Counter[str]()
    running = Counter[str]()
    for group, count in census.groups.items():
        if group.state is ShownState.RUNNING:
            running[group.queue] += count
        elif group.state is ShownState.WAITING and group.reason is Reason.NONE:
            waiting[group.queue] += count
    if not census.is_whole:
        for row in (await list_queues(node, counts=False)).queues:
            waiting[row.queue] = 0 if row.paused else max(waiting[row.queue], row.waiting)
            running[row.queue] = max(running[row.queue], row.running)
    due, busy = (sum(each[name] for name in queues or each) for each in (waiting, running))
    counts = node.ledger.counts()
    in_doubt = counts.suspect - counts.held
    if not (due or busy or census.is_whole):
        raise Unavailable("the backlog is not known: there are too many other tasks to read them all")
    tasks = due + busy + in_doubt
    look = None if tasks else await node.look_at_outbox(OUTBOX_S)
    outbox = int(look is not None and (look.needs_worker or look.is_kept_by(queues)))
    return BacklogAnswer(tasks + outbox, due, busy, in_doubt, not census.is_whole, outbox)
