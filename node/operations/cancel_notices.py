"""Tells an application of its cancelled tasks (``App.on_cancelled``).

The notice is stored before the cancel, because a crash between the two must not lose it. So it waits for the end of
the task, and its handler calls the application only if the task is cancelled then.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from oncekeeper.dedup.ids import Ids, TaskId, id_text, ids_of, keyed_id
from oncekeeper.letters import ON_CANCELLED
from oncekeeper.log.port import TaskLog
from oncekeeper.message.envelope import SMALL_BODY_BYTES, TaskBatch
from oncekeeper.node.coordinator.dead_letters import notice_body, told_handler
from oncekeeper.node.operations.delayed_tasks import places_of
from oncekeeper.worker.messages import HandlerInfo


def are_wanted(handlers: Mapping[str, HandlerInfo]) -> bool:
    return any(name.endswith(f".{ON_CANCELLED}") for name in handlers)


def store_notices(
    handlers: Mapping[str, HandlerInfo], by: str, now_ms: int, log: TaskLog, task_ids: Sequence[TaskId]
) -> None:
    """Runs in the log's thread. A task gets one notice for each place that it has in the log, as for
    ``on_dead``."""
    notices = []
    for task_id in task_ids:
        for place in places_of(log, task_id)[-1:]:
            if (info := told_handler(place.batch.handler, ON_CANCELLED, handlers)) is None:
                continue
            key = f"oncekeeper/cancelled/{id_text(task_id)}/{place.partition}/{place.offset}"
            reason = f"cancelled by {by}"
            body = notice_body(
                id_text(task_id), place.batch.handler, place.batch.bodies[0], reason, SMALL_BODY_BYTES
            )
            notices.append(
                TaskBatch(
                    queue=info.queue,
                    handler=info.name,
                    ids=Ids((), (keyed_id(info.queue, key),)),
                    bodies=(body,),
                    keys=(key,),
                    submitted_ms=now_ms,
                    submitted_by="the cluster",
                    after=ids_of([task_id]),
                    if_fails="run",
                )
            )
    if notices:
        log.append(notices)
