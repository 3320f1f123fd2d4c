"""Shows which tasks come before a task (``after`` in its message), and in which state they are."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from functools import partial
from typing import NamedTuple

import msgspec

from oncekeeper.dedup.ids import Ids, TaskId, id_text, ids_of, run_texts
from oncekeeper.log.port import LOADED_AT_ONCE, KeyedLog, TaskLog
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.api import ApiError, NodeApi, fresh
from oncekeeper.node.coordinator.base.flow_walk import Before, Flow, FlowState, before_as_walked
from oncekeeper.node.coordinator.waiting.dependents import look_before
from oncekeeper.node.coordinator.waiting.flows import flow_of
from oncekeeper.node.views.task.delayed_tasks import places_of
from oncekeeper.node.views.task.flow_states import state_of_flow
from oncekeeper.node.views.task.lookup import state_in_log, state_of
from oncekeeper.raft.ledger.commands import Outcome
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.text.words import in_state

BRANCHES_MAX = 200
"""How many tasks and groups a tree shows. A chain may have thousands, and each costs a look into the log."""
STATES = {
    Outcome.EXECUTED: "executed",
    Outcome.DEAD: "dead",
    Outcome.CANCELLED: "cancelled",
    Outcome.HELD: "running",
    Outcome.SUSPECT: "suspect",
    Outcome.EARLY: "delayed",
}


class Branch(msgspec.Struct, kw_only=True):
    """A task, or a group of neighbours that were submitted together, with the tasks before it."""

    ids: str
    states: dict[str, int]
    handler: str | None = None
    if_fails: str | None = None
    before: list[Branch]
    more: int = 0
    """How many runs of ids before it are not shown, because the tree is too large."""


class FromLog(NamedTuple):
    """What only the log tells about the tasks before some dependents."""

    forgotten: set[TaskId]
    """Dead letters that the ledger has forgotten. They block a task whatever its ``if_fails`` is, because
    ``if_fails`` applies only to failures that the ledger knows."""
    flows: dict[Flow, FlowState]


def blocked_by(ledger: Ledger, batch: TaskBatch, known: FromLog) -> str:
    """Returns why a task cannot start until a person acts: a task before it failed. Else an empty text."""
    if not batch.after:
        return ""
    awaited, failed = _before(ledger, batch, known.flows)
    if failed is not None and batch.if_fails in ("", "wait"):
        return f"task {id_text(failed)}, which comes before it, is {in_state(state_of(ledger, failed))}"
    if awaited is not None and awaited in known.forgotten:
        return f"task {id_text(awaited)}, which comes before it, is a dead letter, and long forgotten by the ledger"
    if awaited is not None and any(awaited == each.unlisted for each in known.flows.values()):
        return f"task {id_text(awaited)}, which comes before it, has submitted tasks that are not listed"
    return ""


def _before(ledger: Ledger, batch: TaskBatch, flows: dict[Flow, FlowState]) -> Before:
    if (flow := flow_of(batch)) is None or flow not in flows:
        return look_before(ledger, batch)
    return before_as_walked(flows[flow], flow.if_fails, batch.ids)


async def ask_log(node: NodeApi, batches: Iterable[TaskBatch]) -> FromLog:
    dependents = [batch for batch in batches if batch.after]
    flows = {
        flow: await state_of_flow(node, flow) for flow in dict.fromkeys(map(flow_of, dependents)) if flow
    }
    awaited = dict.fromkeys(_before(node.ledger, batch, flows).awaited for batch in dependents)
    unknown = [each for each in awaited if each is not None and node.ledger.describe(each).state == "new"]
    found: set[TaskId] = set()
    for at in range(0, len(unknown), LOADED_AT_ONCE):
        found |= await node.with_log(partial(_dead_among, ids_of(unknown[at : at + LOADED_AT_ONCE])))
    return FromLog(found, flows)


def _dead_among(ids: Ids, log: TaskLog) -> set[TaskId]:
    return {task.id for task in log.find_parked(ids) if state_in_log(log, task.id) == "dead"}


async def tree_of(node: NodeApi, task_id: TaskId) -> Branch:
    """Returns a task with all tasks before it, as far as their messages are kept. Raises ApiError 404."""
    await fresh(node)
    ids = Ids((), (task_id,)) if isinstance(task_id, bytes) else Ids(((task_id, 1),))
    root, after = await _branch(node, ids)
    if root.handler is None and node.ledger.describe(task_id).state in ("new", "unallocated"):
        raise ApiError(404, f"no task {id_text(task_id)} is known", "id")
    shown, open_ends = 1, [(root, after)]
    while open_ends:
        branch, after = open_ends.pop(0)
        for part in (*(Ids((run,)) for run in after.runs), *(Ids((), (key,)) for key in after.keys)):
            if shown == BRANCHES_MAX:
                branch.more += 1
                continue
            shown += 1
            child, further = await _branch(node, part)
            branch.before.append(child)
            open_ends.append((child, further))
    return root


async def _branch(node: NodeApi, ids: Ids) -> tuple[Branch, Ids]:
    """Returns the tasks as a branch, and the tasks before the first of them."""
    states = Counter[str]()
    for span in node.ledger.classify(ids):
        states[STATES.get(span.outcome, "waiting")] += span.count
    first = next(iter(ids))
    # Kafka would look through all waiting tasks to find one that has ended.
    has_ended = set(states) <= {"executed"}
    places = await node.with_log(
        lambda log: [] if has_ended and not isinstance(log, KeyedLog) else places_of(log, first)
    )
    batch = places[0].batch if places else None
    branch = Branch(ids=run_texts(ids)[0], states=dict(states), before=[])
    if batch is None:
        return branch, Ids()
    branch.handler, branch.if_fails = batch.handler, batch.if_fails or None
    return branch, batch.after
