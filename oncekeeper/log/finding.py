"""Finds the handlers of tasks in the log."""

from __future__ import annotations

from collections.abc import Sequence

from oncekeeper.dedup.ids import TaskId
from oncekeeper.log.port import Fetched, TaskLog
from oncekeeper.message.envelope import BATCH_TASKS_MAX


def handlers_of(task_ids: Sequence[TaskId], log: TaskLog) -> dict[TaskId, str]:
    """Returns the handlers of those tasks that are still in the log. There may be many, and to ask a node for each
    of them would take minutes. It finds only what the log has in an index."""
    if (through_node := getattr(log, "handlers_of", None)) is not None:
        return dict(through_node(task_ids))
    found: dict[TaskId, str] = {}
    for task_id in task_ids:
        if task_id in found:
            continue
        for place in (log.look_up(task_id) or [])[:1]:
            found[task_id] = place.batch.handler
            if len(task_ids) == 1:
                continue
            for item in log.read(place.partition, place.offset, BATCH_TASKS_MAX, 1):
                if isinstance(item, Fetched):  # its neighbours, which were submitted with it
                    found.update(dict.fromkeys(item.batch.ids, item.batch.handler))
    return {task_id: found[task_id] for task_id in task_ids if task_id in found}
