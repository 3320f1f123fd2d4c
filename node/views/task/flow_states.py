"""Finds out for people what a dependent waits for, also if that is a flow (node/coordinator/base/flow_walk.py).

These walks begin anew each time, and do not wait for the outbox. No task starts because of them."""

from __future__ import annotations

import asyncio
from functools import partial

from oncekeeper.dedup.ids import TaskId
from oncekeeper.log.children import Children, children_of
from oncekeeper.log.delay_port import fetch_heads, waits_for_tasks
from oncekeeper.log.port import Fetched, TaskLog
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.api import LedgerAndLog
from oncekeeper.node.coordinator.base.flow_walk import Before, Flow, FlowState, FlowWalk, before_as_walked
from oncekeeper.node.coordinator.waiting.dependents import look_before
from oncekeeper.node.coordinator.waiting.flows import flow_of

CIRCLE_MAX = 50


async def state_of_flow(node: LedgerAndLog, flow: Flow) -> FlowState:
    steps = FlowWalk(flow).round(node.ledger, is_full=True)
    try:
        wanted = next(steps)
        while True:
            await asyncio.sleep(0)  # a large flow must not hold up Raft
            wanted = steps.send(await node.with_log(partial(children_of, wanted)) if wanted else Children())
    except StopIteration as end:
        state: FlowState = end.value
        return state


async def before_now(node: LedgerAndLog, batch: TaskBatch) -> tuple[Before, FlowState | None]:
    """Does ``look_before`` for any dependent. Also returns the state of its flow, if it waits for one."""
    if (flow := flow_of(batch)) is None:
        return look_before(node.ledger, batch), None
    state = await state_of_flow(node, flow)
    return before_as_walked(state, flow.if_fails, batch.ids), state


async def ends_in_circle(node: LedgerAndLog, awaited: TaskId | None) -> bool:
    """Whether this task waits for one that waits for another, and so on, and one of them is reached again."""
    passed: set[TaskId] = set()
    while awaited is not None and awaited not in passed and len(passed) < CIRCLE_MAX:
        passed.add(awaited)
        is_new = node.ledger.describe(awaited).state == "new"
        batch = await node.with_log(partial(_stored_dependent, awaited)) if is_new else None
        awaited = None if batch is None else (await before_now(node, batch))[0].awaited
    return awaited in passed


def _stored_dependent(task_id: TaskId, log: TaskLog) -> TaskBatch | None:
    store = log.delays
    found = fetch_heads(store, [row for row in store.find(task_id) if waits_for_tasks(row.due_ms)])
    return next((item.batch for _, item in found if isinstance(item, Fetched)), None)
