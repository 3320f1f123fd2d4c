"""Collects all that is known of a task."""

from __future__ import annotations

from typing import Any

from oncekeeper.chaos.testing.world import MemoryWorld
from oncekeeper.dedup.ids import TaskId, id_text, ids_of, parse_id
from oncekeeper.errors import UnknownTask
from oncekeeper.handle import Handle
from oncekeeper.log.children import Children, children_of
from oncekeeper.log.delay_port import has_no_time
from oncekeeper.message.envelope import ENQUEUED, TaskBatch
from oncekeeper.message.flows import after_texts
from oncekeeper.message.wire import decode_task
from oncekeeper.node.coordinator.base.flow_walk import Flow, FlowState, FlowWalk, before_as_walked
from oncekeeper.node.coordinator.waiting.dependents import look_before
from oncekeeper.node.coordinator.waiting.flows import flow_of
from oncekeeper.node.views.task.limits_of_task import limit_in_the_way
from oncekeeper.node.views.task.lookup import ended_by, state_of
from oncekeeper.node.views.task.task_facts import Awaited, Facts, LogEntryRef, lead_of, with_lead
from oncekeeper.node.views.task.value_of_task import debounced_until, value_of
from oncekeeper.raft.ledger.commands import Outcome

Known = Handle[Any] | TaskId | str


def id_of(task: Known) -> TaskId:
    if isinstance(task, Handle):
        return task.task_id
    return parse_id(task) if isinstance(task, str) else task


def facts_of(world: MemoryWorld, task_id: TaskId) -> Facts:
    """Returns all that is known of a task. Raises UnknownTask."""
    facts = _own_facts(world, task_id)
    return facts if (lead := lead_of(facts)) is None else with_lead(facts, _own_facts(world, lead))


def _own_facts(world: MemoryWorld, task_id: TaskId) -> Facts:
    standing = world.ledger.describe(task_id)
    places, parked = world.log.find(task_id), world.log.find_parked(ids_of([task_id]))
    batch = places[0].batch if places else decode_task(parked[0].message) if parked else None
    attempts = [part for each in world.attempts if (part := each.of(task_id)) is not None]
    if batch is None and not attempts:
        raise UnknownTask(f"no task {id_text(task_id)} is known here", 404, "id")
    committed = world.log.committed()
    rows = world.log.delays.find(task_id)
    is_timed = rows and not has_no_time(rows[0].due_ms)
    due_ms = rows[0].due_ms if is_timed else batch.due_ms if batch is not None else 0
    state = state_of(world.ledger, task_id)
    if (
        state == "waiting"
        and due_ms > world.wall_ms
        and all(place.batch.then != ENQUEUED for place in places)
    ):
        state = "delayed"
    if state == "waiting" and (debounce_ms := debounced_until(world.ledger, task_id)) > world.wall_ms:
        state, due_ms = "delayed", debounce_ms
    handler = batch.handler if batch is not None else attempts[0].handler
    before = _awaited(world, batch) if batch is not None and state in ("waiting", "delayed") else None
    is_ready = state == "waiting" and before is None
    return Facts(
        id=task_id,
        batch=batch,
        state=state,
        standing=standing,
        due_in_ms=max(0, standing.due_ms - world.ledger.now_ms) if standing.state == "waiting" else 0,
        handler=handler,
        queue=batch.queue if batch is not None else attempts[0].queue,
        key=batch.keys[0] if batch is not None and batch.keys else "",
        submitted_ms=batch.submitted_ms if batch is not None else 0,
        submitted_by=batch.submitted_by if batch is not None else "",
        due_ms=due_ms,
        after=tuple(after_texts(batch.after)) if batch is not None else (),
        before=before,
        places=tuple(LogEntryRef(p.partition, p.offset, p.offset < committed[p.partition]) for p in places),
        parked=parked[0].kind if parked else "",
        parked_reason=parked[0].reason if parked else "",
        attempts=tuple(attempts),
        events=tuple(event for each in world.events if (event := each.of(task_id)) is not None),
        on_doubt=world.infos[handler].on_doubt if handler in world.infos else "",
        queue_paused=batch is not None and world.ledger.paused(batch.queue),
        limit=limit_in_the_way(world.ledger, batch.queue, handler) if batch is not None else "",
        value=value_of(world.ledger, batch, world.infos.get(handler), is_ready, world.wall_ms),
    )


def _awaited(world: MemoryWorld, batch: TaskBatch) -> Awaited | None:
    """Returns the task that a dependent waits for; None if it waits for none."""
    ledger = world.ledger
    if not batch.after:
        return None
    if (flow := flow_of(batch)) is None:
        awaited, tasks = look_before(ledger, batch).awaited, len(batch.after)
        executed = sum(
            span.count for span in ledger.classify(batch.after) if span.outcome is Outcome.EXECUTED
        )
    else:
        walked = _walked(world, flow)
        awaited = before_as_walked(walked, flow.if_fails, batch.ids).awaited
        executed, tasks = walked.executed, walked.tasks
    if awaited is None:
        return None
    state = ended_by(ledger.describe(awaited)) or state_of(ledger, awaited)
    return Awaited(awaited, state, executed, tasks, is_of_flow=flow is not None)


def _walked(world: MemoryWorld, flow: Flow) -> FlowState:
    steps = FlowWalk(flow).round(world.ledger, is_full=True)
    try:
        wanted = next(steps)
        while True:
            wanted = steps.send(children_of(wanted, world.log) if wanted else Children())
    except StopIteration as end:
        state: FlowState = end.value
        return state
