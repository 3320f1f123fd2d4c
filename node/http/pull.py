"""Gives tasks to programs that ask for them, and takes their answers. docs/guides/other-languages.md explains how
to use it."""

from __future__ import annotations

from functools import partial
from typing import Annotated, Literal
from uuid import UUID

import msgspec
from aiohttp import web
from msgspec import UNSET, Meta, UnsetType

from oncekeeper.dedup.ids import id_text
from oncekeeper.handlers import RESULT_BYTES_MAX
from oncekeeper.message.envelope import TTR_MS_MAX
from oncekeeper.node.api import ApiError, NodeApi, Unavailable
from oncekeeper.node.operations.pulled_tasks import extend, take_answers
from oncekeeper.node.pools.pulled import PULLED, PulledEnd, PulledTask
from oncekeeper.node.views.task.texts import read_id
from oncekeeper.retries import AFTER_MS_MAX
from oncekeeper.text.cutting import cut, quoted
from oncekeeper.worker.messages import Mode

TASKS_MAX = 1000
WAIT_MS_MAX = 60_000
ERROR_CHARS = 2000


class PullBody(msgspec.Struct, forbid_unknown_fields=True):
    handlers: Annotated[list[str], Meta(min_length=1, max_length=100)]
    request: Annotated[
        UUID,
        Meta(
            description="a new random UUID for each request; the same one to repeat a request without answer"
        ),
    ]
    tasks_max: Annotated[int, Meta(ge=1, le=TASKS_MAX)] = 1
    wait_ms: Annotated[int, Meta(ge=0, le=WAIT_MS_MAX)] = 20_000


class PulledRow(msgspec.Struct):
    mode: Literal["run", "check"]
    task: str
    handler: str
    attempt: int
    fence: int
    ttr_ms: int
    arguments: msgspec.Raw
    traceparent: str | UnsetType = UNSET
    tracestate: str | UnsetType = UNSET


class PullAnswer(msgspec.Struct):
    tasks: list[PulledRow]


async def post_pull(node: NodeApi, request: web.Request, body: PullBody) -> PullAnswer:
    """Fetch tasks to run

    Waits for the first one up to `wait_ms`, and up to two seconds if the node has tasks that it must claim first.
    Each node gives only the tasks of its own partitions, so ask all nodes. Answer for each task within its
    `ttr_ms`, or it is in doubt.
    """
    if not node.takes_work:
        raise Unavailable("this node runs no tasks now")
    for at, name in enumerate(body.handlers):
        if (info := node.handlers.get(name)) is None or info.kind != PULLED:
            known = 'is no handler with kind="pulled" of this application'
            raise ApiError(400, f"handlers[{at}]: {quoted(name)} {known}", "handlers")

    def is_gone() -> bool:
        return request.transport is None or request.transport.is_closing()

    is_coming = partial(node.has_tasks_to_pull, body.handlers)
    tasks = await node.pulled.fetch(
        body.handlers, body.tasks_max, body.wait_ms / 1000, str(body.request), is_gone, is_coming
    )
    return PullAnswer([_row(task) for task in tasks])


def _row(task: PulledTask) -> PulledRow:
    work = task.work
    return PulledRow(
        mode="run" if work.mode is Mode.RUN else "check",
        task=id_text(task.task_id),
        handler=work.handler,
        attempt=work.attempt,
        fence=work.fence,
        ttr_ms=task.left_ms,
        arguments=msgspec.Raw(work.bodies[task.at]),
        traceparent=work.traceparent or UNSET,
        tracestate=work.tracestate or UNSET,
    )


class EndedRow(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    task: str
    fence: int
    request: Annotated[UUID | None, Meta(description="that of the pull which has returned the task")] = None
    ended: Literal["done", "failed", "refused", "doubt"]
    result: msgspec.Raw = msgspec.field(default_factory=msgspec.Raw)
    error: Annotated[str, Meta(description=f"the first {ERROR_CHARS} characters are kept")] = ""
    again_ms: Annotated[int, Meta(ge=0, le=AFTER_MS_MAX)] = 0


class AnswersBody(msgspec.Struct, forbid_unknown_fields=True):
    answers: Annotated[list[EndedRow], Meta(min_length=1, max_length=TASKS_MAX)]


class LateRow(msgspec.Struct):
    task: str
    outcome: str


class AnswersAnswer(msgspec.Struct):
    late: list[LateRow]


async def post_answers(node: NodeApi, body: AnswersBody) -> AnswersAnswer:
    """Say how tasks ended

    `done`: it took effect. `failed`: it had no effect, and is tried again, after `again_ms` if that is not 0.
    `refused`: it had no effect, and another try would not help. `doubt`: nobody knows. In the mode `check` these
    answers say whether the task took effect before. `late` has the tasks whose time was over, or that another
    node or `request` gave out. If such a task is in doubt, `done` still decides it: its `outcome` is `ruled`. So
    does `failed`, unless the task is older than a recovery. Asking again is safe.
    """
    late = await take_answers(node, [_answer(row, at) for at, row in enumerate(body.answers)])
    return AnswersAnswer([LateRow(id_text(task_id), outcome) for task_id, outcome in late])


def _answer(row: EndedRow, at: int) -> PulledEnd:
    task_id = read_id(row.task, f"answers[{at}].task")
    request = str(row.request) if row.request else ""
    text = bytes(row.result)
    result = None if text in (b"", b"null") else msgspec.json.format(text, indent=-1)
    if result is not None and (note := _unfit(result)):
        # The task has taken effect, so drop only its result, as we do for any other handler.
        return PulledEnd(row.fence, task_id, row.ended, None, note, request=request)
    return PulledEnd(
        row.fence, task_id, row.ended, result, cut(row.error, ERROR_CHARS), row.again_ms, request
    )


def _unfit(result: bytes) -> str:
    """Returns why a result cannot be kept, or "". Does not decode the JSON, because the objects would need many
    times more memory than the text."""
    if len(result) > RESULT_BYTES_MAX:
        return f"the result has {len(result)} bytes, the most is {RESULT_BYTES_MAX}"
    try:
        result.decode()
    except UnicodeDecodeError:
        return "the result must be UTF-8"
    return ""


class ExtendBody(msgspec.Struct, forbid_unknown_fields=True):
    task: str
    fence: int
    ttr_ms: Annotated[int, Meta(ge=1, le=TTR_MS_MAX)]


class ExtendAnswer(msgspec.Struct):
    extended: bool


async def post_extend(node: NodeApi, body: ExtendBody) -> ExtendAnswer:
    """Give a fetched task more time

    `ttr_ms` counts from now, and never shortens its time. `extended` is false if its time was over already. Then
    stop the work if you can, because the task is in doubt.
    """
    return ExtendAnswer(await extend(node, read_id(body.task, "task"), body.fence, body.ttr_ms))
