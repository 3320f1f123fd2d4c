"""Cancels, retries and reschedules tasks."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Annotated

import msgspec
from aiohttp import web
from msgspec import UNSET, Meta, UnsetType

from oncekeeper.connection.discovery import WORKER
from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.node.api import ApiError, NodeApi
from oncekeeper.node.http.requests import QUEUES, ROLE, ActBody, EpochMs
from oncekeeper.node.http.tasks import MANY_MAX, run_begun_by
from oncekeeper.node.operations.cancel import cancel, cancel_all, stop
from oncekeeper.node.operations.proposals import Refusals
from oncekeeper.node.operations.reschedule import ANSWER_PEER_MS, reschedule
from oncekeeper.node.operations.retry import retry, retry_all
from oncekeeper.node.operations.worker_rights import check_may_stop
from oncekeeper.node.views.task.state import ShownState, ledger_state
from oncekeeper.node.views.task.texts import read_id, when

PARTITIONS_MAX = 4096


class ActAnswer(msgspec.Struct):
    id: str
    outcome: str
    state: str
    due: str | UnsetType | None = UNSET


class CancelBody(ActBody):
    running: Annotated[bool, Meta(description="also stop it if it runs")] = False


async def post_cancel(node: NodeApi, request: web.Request, id: TaskId, body: CancelBody) -> ActAnswer:
    """Cancel a task before it starts, or stop it

    200: it will not run again. With `running`, the new `state` may be `suspect`: the task was stopped, and may have
    taken effect. It may also be `running`: the task is killed when the other tasks of its process have ended. 409:
    it is too late, and `state` says why. For a merged task, it cancels the task that stands for it.

    The role `worker` may only stop a task of its queues that runs on a remote worker.
    """
    if request[ROLE] == WORKER:
        await check_may_stop(node, request[QUEUES], id, body.running)
    elif (run := await run_begun_by(node, id)) is not None and not run.is_over:
        hint = f"it has begun a run of a workflow: oncekeeper workflow cancel {id_text(id)}"
        raise ApiError(
            409, f"too late to cancel: {hint}", outcome="too late", state="executed", id=id_text(id)
        )
    if body.running:
        state = await stop(node, id, body.name())
        return ActAnswer(id_text(id), "cancelled" if state == ShownState.CANCELLED else "stopped", state)
    await cancel(node, id, body.name(), handlers=node.handlers_to_tell)
    return ActAnswer(id_text(id), "cancelled", "cancelled")


async def post_retry(node: NodeApi, id: TaskId, body: ActBody) -> ActAnswer:
    """Run a dead or cancelled task again

    It begins with attempt 1. 409: it is neither dead nor cancelled, or its message is gone (`outcome`).
    """
    if (run := await run_begun_by(node, id)) is not None:
        command = "why" if run.is_over else "workflow retry"
        hint = f"it has begun a run of a workflow{', which is over' * run.is_over}: oncekeeper {command}"
        raise ApiError(
            409,
            f"nothing to retry: {hint} {id_text(id)}",
            outcome="not dead",
            state="executed",
            id=id_text(id),
        )
    await retry(node, id, body.name())
    return ActAnswer(id_text(id), "revived", ledger_state(node.ledger, id))


class ManyBody(ActBody, kw_only=True):
    ids: Annotated[list[str], Meta(min_length=1, max_length=MANY_MAX)]


class RefusedRow(msgspec.Struct):
    id: str
    error: str


class ManyAnswer(msgspec.Struct):
    done: int
    refused: list[RefusedRow]


async def post_cancel_many(node: NodeApi, body: ManyBody) -> ManyAnswer:
    """Cancel tasks before they start

    `refused` names those that had started or ended. Asking again is safe.
    """
    return await do_many(node, body, partial(cancel_all, handlers=node.handlers_to_tell))


async def post_retry_many(node: NodeApi, body: ManyBody) -> ManyAnswer:
    """Run dead or cancelled tasks again

    `refused` names those that are in another state, or whose message is gone.
    """
    return await do_many(node, body, retry_all)


async def do_many(
    node: NodeApi,
    body: ManyBody,
    act: Callable[[NodeApi, list[TaskId], str], Awaitable[Refusals]],
) -> ManyAnswer:
    ids = list(dict.fromkeys(read_id(given, f"ids[{at}]") for at, given in enumerate(body.ids)))
    refused = await act(node, ids, body.name())
    rows = [RefusedRow(id_text(task_id), error.message) for task_id, error in refused.items()]
    return ManyAnswer(len(ids) - len(rows), rows)


class RescheduleBody(ActBody, kw_only=True):
    due: EpochMs


async def post_reschedule(node: NodeApi, id: TaskId, body: RescheduleBody) -> ActAnswer:
    """Let a delayed task run at another time

    `due` is an ISO 8601 time within a year; if it is past, the task runs now. 200: only the new time counts. 409:
    the task has started or ended (`state`), or is not delayed. 504: the outcome is unknown, and you can safely ask
    again.
    """
    state = await reschedule(node, id, int(body.due))  # the ledger's codec takes no subclass
    return ActAnswer(id_text(id), "rescheduled", state, when(body.due))


class DelaysBody(msgspec.Struct, forbid_unknown_fields=True):
    partitions: Annotated[list[int], Meta(max_length=PARTITIONS_MAX)]


class DelaysAnswer(msgspec.Struct):
    clear: bool


async def post_delays_changed(node: NodeApi, body: DelaysBody) -> DelaysAnswer:
    """Between nodes: delayed tasks were moved

    The node forgets the delayed tasks that it has loaded from these partitions. `clear` is true if it is not
    claiming any of them.
    """
    return DelaysAnswer(await node.delays_changed(frozenset(body.partitions), ANSWER_PEER_MS))
