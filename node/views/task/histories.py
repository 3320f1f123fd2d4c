"""Collects what the nodes and PostgreSQL have recorded of one task."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import msgspec

from oncekeeper.context import TaskProgress
from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.node.api import NodeApi
from oncekeeper.node.fan_out import MissingAnswer, ask_all
from oncekeeper.node.history.model import Attempt, Ending, HistoryAway, RecordedEvent
from oncekeeper.node.telemetry.activity import STUCK, NodeStep, TaskActivity
from oncekeeper.node.views.task.decisions import earliest
from oncekeeper.node.views.task.merged_tasks import recorded_lead
from oncekeeper.node.views.task.shared_history import DATABASE, shared_history

_OLD_STEPS = {
    NodeStep.READY: "has read it, and claims it when a worker is free",
    NodeStep.HELD: "has read it, and waits until the node that claimed it has settled it",
    NodeStep.ELSEWHERE: "does not run such tasks, and waits for a node that does",
}
"""The words of the nodes that send no codes."""


class TaskHistory(msgspec.Struct, frozen=True):
    """What one node has recorded of one task. Nodes send it to each other as JSON."""

    attempts: tuple[Attempt, ...] = ()
    events: tuple[RecordedEvent, ...] = ()
    now: str = ""  # a sentence: what the node does with the task now
    progress: TaskProgress | None = None
    claimed_ms: int = 0  # if it runs on this node now
    step: str | None = None  # this and the next are the codes of ``now``; nodes of release f5bdbb83 send none
    stuck: str = ""

    @property
    def activity(self) -> TaskActivity:
        if self.step is not None:
            return TaskActivity(self.now, self.step, self.stuck)
        step = next((step for step, words in _OLD_STEPS.items() if words in self.now), "")
        return TaskActivity(self.now, step, self.now.partition(STUCK)[2])


async def local_history(node: NodeApi, task_id: TaskId) -> TaskHistory:
    """What this node has recorded of a task, and what it does with the task now."""

    def recorded() -> tuple[tuple[Attempt, ...], tuple[RecordedEvent, ...]]:
        return tuple(node.records.attempts(task_id)), tuple(node.records.events(task_id))

    attempts, events = await asyncio.to_thread(recorded)  # it reads from the disk
    now, step, stuck = node.activity(task_id)
    return TaskHistory(attempts, events, now, node.progress(task_id), node.claimed_ms(task_id), step, stuck)


async def database_history(node: NodeApi, task_id: TaskId) -> tuple[TaskHistory, dict[str, MissingAnswer]]:
    """Returns the task's history in PostgreSQL, which outlasts the nodes' files, or why PostgreSQL gave no
    answer."""
    database = node.history
    if database is None:
        return TaskHistory(), {}
    try:
        attempts = await database.ask(database.attempts, task_id)
        return TaskHistory(tuple(attempts), tuple(await database.ask(database.events, task_id))), {}
    except HistoryAway as error:
        return TaskHistory(), {DATABASE: MissingAnswer(str(error))}


async def peer_histories(
    node: NodeApi, task_id: TaskId
) -> tuple[list[TaskHistory], dict[str, MissingAnswer]]:
    """The histories of all other nodes, and for each node that gave none the reason."""
    answers, silent = await ask_all(node, f"/v1/tasks/{id_text(task_id)}?local=1", TaskHistory)
    return list(answers.values()), silent


def joined_histories(histories: Sequence[TaskHistory]) -> TaskHistory:
    """Merges the histories of several nodes. Each of the ledger's decisions is kept only once."""
    attempts = {(a.fence, a.attempt, a.node, a.ended_ms): a for h in histories for a in h.attempts}
    events = earliest(event for history in histories for event in history.events)
    return TaskHistory(tuple(attempts[key] for key in sorted(attempts)), tuple(events))


async def whole_history(node: NodeApi, task_id: TaskId) -> tuple[TaskHistory, dict[str, MissingAnswer]]:
    """Returns the attempts and decisions that any history has, and who gave no answer."""
    ours, (others, silent), (old, away) = await asyncio.gather(
        local_history(node, task_id), peer_histories(node, task_id), database_history(node, task_id)
    )
    return joined_histories([ours, *others, old]), silent | away


async def history_of_end(node: NodeApi, task_id: TaskId) -> tuple[TaskHistory, dict[str, MissingAnswer]]:
    """Asks this node, the others, and PostgreSQL, until one of them knows how the task has ended."""

    def has_lead(known: TaskHistory) -> bool:
        return recorded_lead(node.ledger.describe(task_id).state, known.events, known.attempts) is not None

    mine = await local_history(node, task_id)
    # A cancelled task may have been retried and merged again, and this node may lack those decisions.
    is_final = has_lead(mine) and node.ledger.describe(task_id).state == "executed"
    if is_final or any(attempt.ending is Ending.DONE for attempt in mine.attempts):
        return mine, {}
    histories, silent = await peer_histories(node, task_id)
    known = joined_histories([mine, *histories])
    # The last attempt may have been in a container that is gone.
    has_last = shared_history(node) is None or any(each.ending is Ending.DONE for each in known.attempts)
    if has_last and (known.attempts or has_lead(known)):
        return known, silent
    old, away = await database_history(node, task_id)
    return joined_histories([known, old]), silent | away
