"""Finds out which task a dependent waits for (``after``), and whether that task has failed.

For a flow it walks the lists of children (node/coordinator/base/flow_walk.py). These walks begin anew each time,
and do not wait for the outbox. No task starts because of them.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial

from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.log.children import Children, children_of
from oncekeeper.log.locating import locate_one, message_of, parked_among
from oncekeeper.log.port import LOADED_AT_ONCE, TaskLog
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.api import LedgerAndLog
from oncekeeper.node.coordinator.base.flow_walk import Before, Flow, FlowState, FlowWalk, before_as_walked
from oncekeeper.node.coordinator.waiting.dependents import look_before
from oncekeeper.node.coordinator.waiting.flows import flow_of
from oncekeeper.node.views.task.state import (
    PENDING,
    Reason,
    ShownState,
    circumstances_of,
    ledger_state,
    state_in_log,
    status_of,
)
from oncekeeper.node.views.task.task_facts import Awaited, DeadEnd
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.cancel_causes import EXPIRED
from oncekeeper.text.words import in_state

BRIEF_S = 0.1
CIRCLE_MAX = 50
CHAIN_MAX = 20
"""How many tasks of a chain are followed. Each costs a search of the log."""


class Dependencies:
    """Answers from the ledger. Only after ``load`` does it know the children in flows, and forgotten dead
    letters."""

    def __init__(self, node: LedgerAndLog) -> None:
        self._node = node
        self._left_s = BRIEF_S
        self._flows: dict[Flow, FlowState] = {}
        self._forgotten: set[TaskId] = set()
        """Dead letters that the ledger has forgotten. They block a task whatever its ``if_fails`` is, because
        ``if_fails`` applies only to failures that the ledger knows."""

    async def load(self, batches: Iterable[TaskBatch | None]) -> None:
        """Asks the log about the tasks before these."""
        node = self._node
        dependents = [batch for batch in batches if batch is not None and batch.after]
        awaited = {await self._walk(batch): None for batch in dependents}
        new = [each for each in awaited if each is not None and node.ledger.describe(each).state == "new"]
        for at in range(0, len(new), LOADED_AT_ONCE):
            self._forgotten |= await node.with_log(partial(forgotten_letters, new[at : at + LOADED_AT_ONCE]))

    async def load_briefly(self, batches: Sequence[TaskBatch]) -> None:
        """Does ``load`` for BRIEF_S in all. A flow may be huge, and lists and counts are asked for each second."""
        if batches and self._left_s > 0:
            began_s = time.monotonic()
            with suppress(TimeoutError):  # the states are right without the log; only reasons may be missing
                await asyncio.wait_for(self.load(batches), self._left_s)
            self._left_s -= time.monotonic() - began_s

    def reason(self, batch: TaskBatch | None) -> Reason:
        if batch is None or not batch.after or (before := self._before(batch)).awaited is None:
            return Reason.NONE
        return Reason.DEPENDENCY | (Reason.FAILED_DEPENDENCY if self._failure(batch, before) else Reason.NONE)

    def failure(self, batch: TaskBatch) -> str:
        """Returns for people why the tasks are blocked; "" if they are not."""
        return self._failure(batch, self._before(batch)) if batch.after else ""

    async def awaited(self, batch: TaskBatch, now_ms: int) -> Awaited | None:
        """Describes the task that a dependent waits for; None if it waits for none any more."""
        if (awaited := await self._walk(batch)) is None:
            return None
        state = await self._state(awaited, now_ms)
        if state is ShownState.DEAD and batch.if_fails in ("run", "cancel"):
            # If the ledger still knew it as dead, `if_fails` would have ended the wait.
            state = DeadEnd.FORGOTTEN
        first = (await self._chain(awaited, CHAIN_MAX, scan=True))[-1] if state in PENDING else awaited
        head = (first, await self._state(first, now_ms)) if first != awaited else None
        if (flow := flow_of(batch)) is not None:
            walked = self._flows[flow]
            state = DeadEnd.UNLISTED if awaited == walked.unlisted else state
            return Awaited(awaited, state, walked.executed, walked.tasks, head, is_of_flow=True)
        spans = self._node.ledger.classify(batch.after)
        executed = sum(span.count for span in spans if span.outcome is Outcome.EXECUTED)
        return Awaited(awaited, state, executed, len(batch.after), head)

    async def ends_in_circle(self, task_id: TaskId) -> bool:
        """Whether this task waits for one that waits for another, and so on, and one of them is reached again."""
        *passed, last = await self._chain(task_id, CIRCLE_MAX, scan=False)
        return last in passed

    async def _chain(self, task_id: TaskId, steps_max: int, *, scan: bool) -> list[TaskId]:
        """Follows ``after`` from a task to one that waits for no other, or that was reached before."""
        node = self._node
        chain = [task_id]
        while (
            len(set(chain)) == len(chain) <= steps_max
            and ledger_state(node.ledger, chain[-1]) is ShownState.WAITING
        ):
            batch = await node.with_log(partial(message_of, chain[-1], scan=scan))
            if batch is None or (awaited := await self._walk(batch)) is None:
                break
            chain.append(awaited)
        return chain

    async def _walk(self, batch: TaskBatch) -> TaskId | None:
        """Returns the task that the batch waits for, if any."""
        if (flow := flow_of(batch)) is not None and flow not in self._flows:
            self._flows[flow] = await _state_of_flow(self._node, flow)
        return self._before(batch).awaited

    def _before(self, batch: TaskBatch) -> Before:
        if (flow := flow_of(batch)) is None or flow not in self._flows:
            return look_before(self._node.ledger, batch)
        return before_as_walked(self._flows[flow], flow.if_fails, batch.ids)

    def _failure(self, batch: TaskBatch, before: Before) -> str:
        if (awaited := before.awaited) is None:
            return ""
        if before.failed is not None and batch.if_fails in ("", "wait"):
            how = f"is {in_state(ledger_state(self._node.ledger, awaited))}"
        elif awaited in self._forgotten:
            how = "is a dead letter, and long forgotten by the ledger"
        elif any(awaited == each.unlisted for each in self._flows.values()):
            how = "has submitted tasks that are not listed"
        else:
            return ""
        return f"task {id_text(awaited)}, which comes before it, {how}"

    async def _state(self, task_id: TaskId, now_ms: int) -> ShownState | DeadEnd:
        found = await self._node.with_log(partial(locate_one, task_id))
        standing = self._node.ledger.describe(task_id)
        if standing.state == "cancelled" and standing.by == EXPIRED:
            return DeadEnd.EXPIRED
        if standing.is_closed:
            return DeadEnd.CLOSED
        return status_of(self._node.ledger, task_id, circumstances_of(found), now_ms).state


def forgotten_letters(ids: Sequence[TaskId], log: TaskLog) -> set[TaskId]:
    """Takes tasks that the ledger does not know, and returns the dead letters among them."""
    parked = [task.id for task in parked_among(log, ids)]
    return {task_id for task_id in parked if state_in_log(locate_one(task_id, log)) is ShownState.DEAD}


async def _state_of_flow(node: LedgerAndLog, flow: Flow) -> FlowState:
    steps = FlowWalk(flow).round(node.ledger, is_full=True)
    try:
        wanted = next(steps)
        while True:
            await asyncio.sleep(0)  # a large flow must not hold up Raft
            wanted = steps.send(await node.with_log(partial(children_of, wanted)) if wanted else Children())
    except StopIteration as end:
        state: FlowState = end.value
        return state
