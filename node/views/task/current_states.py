"""Finds the states of tasks of which only the ids are known."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from itertools import islice

from oncekeeper.dedup.ids import Ids, TaskId, ids_of
from oncekeeper.log.locating import locate
from oncekeeper.log.port import LOADED_AT_ONCE
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import LedgerAndLog
from oncekeeper.node.views.task.dependencies import Dependencies
from oncekeeper.node.views.task.id_sets import IdSet
from oncekeeper.node.views.task.merged_tasks import acting_for
from oncekeeper.node.views.task.state import (
    PENDING,
    Circumstances,
    ShownState,
    TaskStatus,
    circumstances_of,
    due_ms_of,
    ledger_state,
    status_of,
    statuses,
)

SAMPLED_MAX = 10
"""How many unstarted tasks of a group are searched in the log. The others count like the last of these."""


async def current_statuses(
    node: LedgerAndLog,
    tasks: Mapping[TaskId, TaskBatch | None],
    dependencies: Dependencies | None = None,
    *,
    scan: bool = False,
) -> dict[TaskId, TaskStatus]:
    """Returns the status of each task. Raises LogUnusable.

    ``tasks`` may give a message for the case that the log finds none; see ``scan`` in oncekeeper/log/locating.py.
    Without ``dependencies``, the reasons leave out the tasks before a task."""
    known = await _circumstances(node, tasks, dependencies, scan)
    now_ms = wall_ms()
    return {each: status_of(node.ledger, each, known.get(each, Circumstances()), now_ms) for each in tasks}


async def statuses_of_group(
    node: LedgerAndLog, ids: Ids, like: TaskBatch | None, dependencies: Dependencies | None = None
) -> list[tuple[Ids, TaskStatus]]:
    """Does ``current_statuses`` for any number of tasks. ``like``: the message of one of them."""
    parts = statuses(node.ledger, ids, Circumstances(), wall_ms())
    unstarted = (
        each for part, status in parts if status.state in (*PENDING, ShownState.MERGED) for each in part
    )
    sampled = list(islice(unstarted, SAMPLED_MAX))
    known = await _circumstances(node, dict.fromkeys(sampled, like), dependencies, scan=False)
    if len(ids) > 1:  # without a scan, it means nothing that a task was not found
        known = {
            each: Circumstances() if own.if_new is ShownState.UNKNOWN else own for each, own in known.items()
        }
    usual = next(reversed(known.values()), Circumstances())._replace(if_new=ShownState.WAITING)
    now_ms = wall_ms()
    found = [(ids_of([each]), status_of(node.ledger, each, own, now_ms)) for each, own in known.items()]
    for part, status in statuses(node.ledger, IdSet([ids_of(known)]).others(ids), usual, now_ms):
        is_merged = status.state is ShownState.MERGED
        found.append((part, status_of(node.ledger, next(iter(part)), usual, now_ms) if is_merged else status))
    return sorted(found, key=lambda each: (not each[0].runs, each[0].runs[:1]))


async def _circumstances(
    node: LedgerAndLog,
    tasks: Mapping[TaskId, TaskBatch | None],
    dependencies: Dependencies | None,
    scan: bool,
) -> dict[TaskId, Circumstances]:
    """Leaves out the tasks whose state the ledger alone decides."""
    pending = [task_id for task_id in tasks if ledger_state(node.ledger, task_id) in PENDING]
    known: dict[TaskId, Circumstances] = {}
    for at in range(0, len(pending), LOADED_AT_ONCE):
        acting = {each: acting_for(node.ledger, each) for each in pending[at : at + LOADED_AT_ONCE]}
        found = await node.with_log(partial(locate, ids=list(acting.values()), scan=scan))
        messages = {each: found[actor].message or tasks[each] for each, actor in acting.items()}
        if dependencies is not None:
            await dependencies.load(messages.values())
        for task_id, actor in acting.items():
            own = circumstances_of(found[actor])
            message = messages[task_id]
            if own.if_new is ShownState.UNKNOWN and not found[actor].entries and message is not None:
                own = Circumstances(message.queue, due_ms_of(message, None))
            known[task_id] = own._replace(dependency=dependencies.reason(message)) if dependencies else own
    return known
