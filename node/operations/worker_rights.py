"""Decides whether a worker's token, which may be limited to some queues, may touch the records of a task.

A mark or a note makes a task count as executed, and a result feeds other tasks. So the node does not believe what a
request says about a task's queue.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import partial

from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.errors import KeyConflict
from oncekeeper.log.locating import entries_of, parked_among, parked_messages
from oncekeeper.log.port import TaskLog
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.api import ApiError, NodeApi, fresh
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.runs.names import belongs_to_run


async def check_own(node: NodeApi, queues: frozenset[str], task_ids: Collection[TaskId]) -> None:
    """Raises ApiError 403 unless all these tasks are in ``queues``. Empty ``queues`` allow every task."""
    if not queues or not (unsure := _not_leased(node.ledger, queues, task_ids)):
        return
    if any(node.ledger.describe(task_id).state in ("new", "unallocated", "waiting") for task_id in unsure):
        await fresh(node)  # the worker may have got the task before this replica has applied the claim
        if not (unsure := _not_leased(node.ledger, queues, unsure)):
            return
    foreign = await node.with_log(partial(_first_foreign, queues, unsure))
    if foreign is not None:
        text = f"this token is only for the queues {', '.join(sorted(queues))}, and they have no task"
        raise ApiError(403, f"{text} {id_text(foreign)}", "id")


async def check_may_stop(node: NodeApi, queues: frozenset[str], task_id: TaskId, running: bool) -> None:
    """Raises ApiError 403 unless a cancel stops a task of ``queues`` that a remote worker has now. A process stops
    its own task in this way if that ignores Celery's ``terminate``."""
    await fresh(node)
    found = node.ledger.describe(task_id)
    if not running or found.state != "claimed" or found.session not in node.ledger.leases:
        raise ApiError(
            403, "the role of this token is worker; it may only stop a task that runs on a remote worker"
        )
    await check_own(node, queues, [task_id])


def check_all_queues(queues: frozenset[str]) -> None:
    """A run has the arguments and results of its steps, which may be in any queue."""
    if queues:
        only = f"this token is only for the queues {', '.join(sorted(queues))}"
        raise ApiError(403, f"{only}, and a worker that runs workflows needs one for all queues", "call")


async def check_may_close(node: NodeApi, queues: frozenset[str], task_id: TaskId) -> None:
    """Raises ApiError 403 unless the task is one whose dead letter its run closes."""
    check_all_queues(queues)
    parked = await node.with_log(lambda log: [*parked_messages(parked_among(log, [task_id]))])
    is_own = bool(parked) and all(batch.keys and belongs_to_run(batch.keys[0]) for batch in parked)
    if not (is_own or node.ledger.describe(task_id).is_closed):
        raise ApiError(
            403, "the role of this token is worker; it may only close the dead letters of workflows"
        )


def _not_leased(ledger: Ledger, queues: frozenset[str], task_ids: Collection[TaskId]) -> list[TaskId]:
    """Leaves out the tasks that are claimed for a worker which takes only tasks of ``queues``. That saves the look
    into the log for nearly all tasks."""
    leases = ledger.leases
    return [
        task_id
        for task_id in task_ids
        if (lease := leases.get(ledger.describe(task_id).session)) is None
        or not (lease.queues and queues.issuperset(lease.queues))
    ]


def _first_foreign(queues: frozenset[str], task_ids: Collection[TaskId], log: TaskLog) -> TaskId | None:
    for task_id in task_ids:
        found = {place.batch.queue for place in entries_of(log, task_id)}
        found = found or {batch.queue for batch in parked_messages(parked_among(log, [task_id]))}
        # All copies count, because the worker may have submitted one with this id itself.
        if not found or not found <= queues:
            return task_id
    return None


def shown_conflict(error: KeyConflict, queues: frozenset[str], batches: Collection[TaskBatch]) -> ApiError:
    """Returns the answer to a conflict among the keys of ``batches``, without bodies of other queues' tasks."""
    hidden = {key for batch in batches if queues and batch.queue not in queues for key in batch.keys}
    standing = {key: body for key, body in error.standing.items() if key not in hidden}
    return ApiError(409, str(error), "key", standing=standing)
