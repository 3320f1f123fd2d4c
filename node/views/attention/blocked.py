"""Finds the tasks that wait for a task which will not be executed: it is dead or cancelled, or nobody knows it.

Tasks that wait for others are in the store of delayed tasks, where the rows that wait for the same task are next
to each other (``when_executed``). Each scan continues where the last scan stopped, and reads one message for each
awaited task. In a chain only the first waiting task counts as blocked, because the others wait for a task that is
itself still waiting.

What the dependent of a flow waits for is taken from the coordinator's last walk. Such a task may also wait for
itself, through others. To find that takes long, so each scan follows only a few of them.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby, islice
from typing import NamedTuple

from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.log.delay_port import (
    WHEN_ADMITTED_MS,
    WHEN_EXECUTED_MS,
    WaitRow,
    fetch_heads,
    when_executed,
)
from oncekeeper.log.locating import locate_one
from oncekeeper.log.port import Fetched, TaskLog
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.api import LedgerAndLog
from oncekeeper.node.coordinator.base.flow_walk import before_as_walked
from oncekeeper.node.coordinator.waiting.dependents import look_before
from oncekeeper.node.coordinator.waiting.flows import Flows, flow_of
from oncekeeper.node.telemetry.stall import Stall
from oncekeeper.node.views.task.dependencies import Dependencies
from oncekeeper.node.views.task.state import first_that_is, state_in_log
from oncekeeper.raft.ledger.answers import Outcome

ROWS = 4_096
AWAITED = 500
"""One scan reads at most ROWS rows, and checks at most AWAITED awaited tasks."""
KNOWN_MAX = 100_000
TRUSTED_SCANS = 12
CHECKED_AGAIN = 100
"""After every TRUSTED_SCANS scans, the CHECKED_AGAIN tasks that were found longest ago are looked up again."""
SCANNED = 50_000
"""To find a task, Kafka reads all waiting tasks. On average, one scan may read this many."""
FOLLOWED = 8
_END_MS = WHEN_ADMITTED_MS


class _Waiting(NamedTuple):
    """The rows with one due time."""

    first: WaitRow
    batch: TaskBatch
    tasks: int


class BlockedTasks:
    def __init__(self) -> None:
        self.stalls: dict[int, Stall] = {}
        """By the due time of the rows."""
        self._from_ms = WHEN_EXECUTED_MS
        self._partitions: Sequence[int] = ()
        self._known: dict[TaskId, None] = {}
        """Awaited tasks that were found in the log, in that order. Usually the ledger will tell how they end. But
        the log may lose one, or it had ended already, and the ledger had forgotten that. So no entry is trusted for
        ever."""
        self._trusted_scans = 0
        """The scans since the oldest entries of ``_known`` were last removed."""
        self._credit = 0
        """How many waiting tasks the searches may still read (SCANNED). Below 0, the next scans pay the debt."""
        self._followed: set[TaskId] = set()
        """Awaited tasks of flows that have had their turn."""
        self._to_follow = 0

    @property
    def has_pages_left(self) -> bool:
        return self._from_ms != WHEN_EXECUTED_MS

    async def scan(self, node: LedgerAndLog, partitions: Sequence[int], flows: Flows) -> None:
        if partitions != self._partitions:
            self._partitions = partitions
            self._from_ms = WHEN_EXECUTED_MS
            self.stalls = {}
        if not partitions:
            return
        page, next_ms = await node.with_log(lambda log: _page(log, partitions, self._from_ms))
        self._credit = min(self._credit, 0) + SCANNED
        found = {
            due_ms: stall for due_ms, stall in self.stalls.items() if not self._from_ms <= due_ms < next_ms
        }
        self._to_follow = FOLLOWED
        for waiting in page:
            if (stall := await self._stall(node, waiting, flows)) is not None:
                found[waiting.first.due_ms] = stall
        self.stalls = found
        self._from_ms = next_ms if next_ms < _END_MS else WHEN_EXECUTED_MS
        if (self._to_follow and next_ms >= _END_MS) or len(self._followed) >= KNOWN_MAX:
            self._followed.clear()
        self._trusted_scans += 1
        # Without credit, tasks that were never looked up come first.
        if self._trusted_scans >= TRUSTED_SCANS and self._credit > 0:
            self._trusted_scans = 0
            for task_id in list(islice(self._known, CHECKED_AGAIN)):
                del self._known[task_id]

    async def _stall(self, node: LedgerAndLog, waiting: _Waiting, flows: Flows) -> Stall | None:
        first, batch, tasks = waiting
        if (flow := flow_of(batch)) is None:
            before = look_before(node.ledger, batch)
            walked = None
        elif (walked := flows.state(flow)) is not None:
            before = before_as_walked(walked, flow.if_fails, batch.ids)
        else:
            return self.stalls.get(first.due_ms)
        # A cancel that was cut short leaves its task in the row.
        example = first_that_is(node.ledger, batch.ids, Outcome.NEW, Outcome.EARLY)
        awaited = before.awaited
        if awaited is None or example is None:
            return None
        state = node.ledger.describe(awaited).state
        if state not in ("new", "unallocated"):
            self._known.pop(awaited, None)
        elif awaited not in self._known:
            if self._credit <= 0:
                return self.stalls.get(first.due_ms)
            state, scanned = await node.with_log(
                lambda log: (state_in_log(locate_one(awaited, log)).value, log.find_cost())
            )
            self._credit -= scanned
            if state == "waiting":
                if len(self._known) >= KNOWN_MAX:
                    self._known.clear()
                self._known[awaited] = None
        if walked is not None and awaited == walked.unlisted:
            state = "unlisted"
        elif (
            walked is not None and state in ("new", "waiting") and await self._is_circle(node, awaited, first)
        ):
            state = "circle"
        if state not in ("dead", "cancelled", "unknown", "unlisted", "circle"):
            return None
        if when_executed(before.key, first.may_have_run) != first.due_ms:
            tasks = first.count  # the other rows need not have this task before them
        task = id_text(example)
        return Stall(
            state, tasks, (batch.handler,), (), task, f"Task {task} waits for task {id_text(awaited)}."
        )

    async def _is_circle(self, node: LedgerAndLog, awaited: TaskId, row: WaitRow) -> bool:
        if awaited in self._followed or not self._to_follow:
            return (stall := self.stalls.get(row.due_ms)) is not None and stall.cause == "circle"
        self._followed.add(awaited)
        self._to_follow -= 1
        return await Dependencies(node).ends_in_circle(awaited)


def _page(log: TaskLog, partitions: Sequence[int], from_ms: int) -> tuple[list[_Waiting], int]:
    """Returns what waits from this due time on, and the due time at which the next page begins."""
    delays = log.delays
    rows = delays.due(partitions, _END_MS - 1, WaitRow(from_ms, -1, 0), ROWS)
    groups = [list(some) for _, some in groupby(rows, lambda row: row.due_ms)]
    next_ms = _END_MS
    if len(rows) == ROWS or len(groups) > AWAITED:
        groups = groups[: min(AWAITED, len(groups) - 1) or 1]  # the last one may be incomplete
        next_ms = groups[-1][0].due_ms + 1
    tasks = {some[0].due_ms: sum(row.count for row in some) for some in groups}
    found = fetch_heads(delays, [some[0] for some in groups])
    return [
        _Waiting(row, item.batch, tasks[row.due_ms]) for row, item in found if isinstance(item, Fetched)
    ], next_ms
