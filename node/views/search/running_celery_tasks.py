"""Tells whether a task of Celery runs. A revoke must know that, and on a remote worker it may not list tasks
(oncekeeper/celery/endings.py)."""

from __future__ import annotations

from functools import partial

import msgspec

from oncekeeper.dedup.ids import TaskId
from oncekeeper.log.locating import entries_of
from oncekeeper.log.port import LOADED_AT_ONCE, TaskLog
from oncekeeper.message.decoding_errors import UNDECODABLE
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.api import BARRIER_MS, NodeApi

# As in oncekeeper/celery/names.py, which a node without Celery cannot import.
_OF_CELERY = "celery."
_OF_ADAPTER = "celery.oncekeeper:"


class _Identified(msgspec.Struct):
    id: str


async def is_running(node: NodeApi, celery_id: str) -> bool:
    """Raises Unavailable or LogUnusable if it cannot tell."""
    await node.barrier(BARRIER_MS)
    ledger = node.ledger
    holders = (*ledger.sessions, *ledger.leases, *ledger.absent)
    claimed = [task_id for each in holders for ids, _, _ in ledger.open_claims(each) for task_id in ids]
    for at in range(0, len(claimed), LOADED_AT_ONCE):
        if await node.with_log(partial(_is_among, celery_id, claimed[at : at + LOADED_AT_ONCE])):
            return True
    return False


def _is_among(celery_id: str, task_ids: list[TaskId], log: TaskLog) -> bool:
    places = (place for task_id in task_ids for place in entries_of(log, task_id)[:1])
    return any(_celery_id_of(place.batch) == celery_id for place in places)


def _celery_id_of(task: TaskBatch) -> str | None:
    if not task.handler.startswith(_OF_CELERY) or task.handler.startswith(_OF_ADAPTER):
        return None
    try:
        return msgspec.json.decode(task.bodies[0], type=_Identified).id
    except UNDECODABLE:
        return None  # Celery has not sent it, so it has no id that could be revoked
