"""Tells an application that a person cancels one of its tasks, or resolves one as executed.

The notice is stored before the act, because a crash between the two must not lose it. So it waits for the end of
the task, and its handler must look how the task has ended. The functions that store run in the log's thread.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from oncekeeper.dedup.ids import Ids, TaskId, id_text, ids_of, keyed_id
from oncekeeper.letters import ON_CANCELLED, ON_RULED
from oncekeeper.log.locating import entries_of
from oncekeeper.log.port import TaskLog
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.coordinator.dead_letters import notice_body, told_handler
from oncekeeper.node.views.search.suspects import messages_of
from oncekeeper.worker.messages import HandlerInfo


def are_wanted(handlers: Mapping[str, HandlerInfo], told: str) -> bool:
    return any(name.endswith(f".{told}") for name in handlers)


def tell_of_cancels(
    handlers: Mapping[str, HandlerInfo], by: str, now_ms: int, log: TaskLog, task_ids: Sequence[TaskId]
) -> None:
    """A task gets one notice for each place that it has in the log."""
    tasks = (
        (task_id, place.batch, f"oncekeeper/cancelled/{id_text(task_id)}/{place.partition}/{place.offset}")
        for task_id in task_ids
        for place in entries_of(log, task_id)[-1:]
    )
    _store(log, tasks, handlers, ON_CANCELLED, f"cancelled by {by}", now_ms)


def tell_of_rulings(
    handlers: Mapping[str, HandlerInfo],
    by: str,
    now_ms: int,
    fences: Mapping[TaskId, int],
    log: TaskLog,
    task_ids: Sequence[TaskId],
) -> None:
    """A task gets one notice for each claim that a person resolves."""
    tasks = (
        (task_id, batch, f"oncekeeper/ruled/{id_text(task_id)}/{fences[task_id]}")
        for task_id, (batch, _) in messages_of(log, list(task_ids), with_bodies=True).items()
        if batch is not None
    )
    _store(log, tasks, handlers, ON_RULED, f"ruled executed by {by}", now_ms)


def _store(
    log: TaskLog,
    tasks: Iterable[tuple[TaskId, TaskBatch, str]],
    handlers: Mapping[str, HandlerInfo],
    told: str,
    reason: str,
    now_ms: int,
) -> None:
    """``tasks``: each with its message, and the key of its notice."""
    bytes_max = log.costs.sure_body_bytes
    notices = []
    for task_id, batch, key in tasks:
        if (info := told_handler(batch.handler, told, handlers)) is None:
            continue
        notices.append(
            TaskBatch(
                queue=info.queue,
                handler=info.name,
                ids=Ids((), (keyed_id(info.queue, key),)),
                bodies=(notice_body(id_text(task_id), batch.handler, batch.bodies[0], reason, bytes_max),),
                keys=(key,),
                submitted_ms=now_ms,
                submitted_by="the cluster",
                after=ids_of([task_id]),
                if_fails="run",
                per=info.per,
            )
        )
    if notices:
        log.append(notices)
