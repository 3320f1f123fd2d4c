"""Shows the runs of workflows, sends them messages, and cancels and retries them."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from aiohttp import web
from msgspec import Meta

from oncekeeper.connection.discovery import WORKER
from oncekeeper.dedup.ids import TaskId, id_text, keyed_id
from oncekeeper.errors import InvalidTask
from oncekeeper.log.port import TooLarge
from oncekeeper.message.decoding_errors import UNDECODABLE, explain
from oncekeeper.message.times import wall_ms
from oncekeeper.message.validation import check_key, check_nesting
from oncekeeper.node.api import ApiError, NodeApi, fresh
from oncekeeper.node.http.requests import JSON, QUEUES, ROLE, WHO, ActBody, After, Query, Text
from oncekeeper.node.http.submit import Origin, submit_body
from oncekeeper.node.http.tasks import WAIT_MS_MAX
from oncekeeper.node.operations.steer_runs import RetryEffect, RunSteering
from oncekeeper.node.operations.store_items import store_items, task_of
from oncekeeper.node.operations.trust_runs import trust_runs
from oncekeeper.node.operations.worker_rights import check_all_queues, check_own
from oncekeeper.node.views.runs import following, listing, streams, timeline
from oncekeeper.node.views.runs.loading import find_summary, history_of, summary_of
from oncekeeper.node.views.runs.record_watch import RecordWatch
from oncekeeper.node.views.task.readers import WITHHELD
from oncekeeper.node.views.task.texts import read_id
from oncekeeper.runs.chunks import SENT_STEPS_MAX, SentItems, StreamPosition
from oncekeeper.runs.entries import NULL, RunState
from oncekeeper.runs.history import VALUE_BYTES_MAX
from oncekeeper.runs.names import MESSAGE, SUBMITTER, message_key, run_of_step

RECORD_WATCH: web.AppKey[RecordWatch] = web.AppKey("record_watch")


class RunsQuery(Query):
    workflow: Text = ""
    state: Literal["", "open", "pending", "running", "stopped", "failed", "succeeded", "cancelled"] = ""
    key: Annotated[str, Meta(max_length=1000)] = ""
    text: Annotated[
        Text, Meta(description="words of the key or the arguments; `order_id:7` names an argument")
    ] = ""
    after: After = ""
    limit: Annotated[int, Meta(ge=1, le=1000)] = 50
    any_order: Annotated[
        bool, Meta(description="1: not the newest first, which is faster for many pages")
    ] = False


async def get_runs(node: NodeApi, query: RunsQuery) -> listing.RunListAnswer:
    """Runs of workflows

    The newest come first, except in a search. A run is listed while it is open, and for weeks after its end.
    """
    wanted = listing.WantedRuns(query.workflow, query.state, query.key, query.text)
    queues = {each.queue for each in node.handlers.values() if each.starts_runs}
    return await listing.list_runs(node, wanted, query.after, query.limit, query.any_order, queues)


class RunQuery(Query):
    before: Annotated[int, Meta(ge=0, description="only the rows with lower numbers")] = 0
    limit: Annotated[int, Meta(ge=0, le=1000, description="of rows; these are the last ones")] = 200


async def get_run(node: NodeApi, id: TaskId, query: RunQuery) -> timeline.RunAnswer:
    """One run

    The answer says what the run waits for, and has its timeline since its last restart.
    """
    return await timeline.run_page(node, id_text(id), wall_ms(), query.before, query.limit)


class WaitQuery(Query):
    wait_ms: Annotated[int, Meta(ge=0, le=WAIT_MS_MAX, description="wait so long for news")] = 0


async def get_result(
    node: NodeApi, id: TaskId, query: WaitQuery, request: web.Request
) -> following.RunResultAnswer:
    """The result of a run

    404: the run has not begun yet, or has ended weeks ago. The role `submit` gets only the class of an error.
    """
    answer = await following.run_result(node, id_text(id), query.wait_ms)
    if answer.error and (request[ROLE] == "submit" or (request[ROLE] == WORKER and request[QUEUES])):
        answer.error = f"{answer.error_class} ({WITHHELD})" if answer.error_class else WITHHELD
    return answer


class StreamQuery(WaitQuery):
    after: Annotated[
        str, Meta(max_length=80, description="a `cursor` or `next`; without it, from the start")
    ] = ""


async def get_stream(
    node: NodeApi, id: TaskId, query: StreamQuery, request: web.Request
) -> streams.StreamAnswer:
    """The items that a run and its steps have emitted

    Ask again with `next` as `after`, and you get each item once and in order. A row with `is_cut` is no item:
    it says that its `step` may lack its last items. 404: the run has not begun yet.
    """
    await _check_may_read(node, id, request)
    return await streams.run_stream(node, id_text(id), query.after, query.wait_ms, request.app[RECORD_WATCH])


class ItemsBody(msgspec.Struct, forbid_unknown_fields=True):
    steps: Annotated[list[SentItems], Meta(max_length=SENT_STEPS_MAX)] = []


class ItemsAnswer(msgspec.Struct):
    positions: Annotated[
        list[StreamPosition | None],
        Meta(description="for each step; null: its attempt may store nothing more"),
    ]


async def post_items(node: NodeApi, body: ItemsBody, request: web.Request) -> ItemsAnswer:
    """Store the items that running steps emit

    Only workers call it, and asking again is safe. A token for some queues may store only the items of their steps.
    """
    for each in body.steps:
        if not run_of_step(each.key):
            raise ApiError(400, "key: must be that of a step", "key")
        for value in each.values:
            check_value("values", value)
    if request[ROLE] == WORKER:
        await check_own(node, request[QUEUES], [task_of(each) for each in body.steps])
    try:
        return ItemsAnswer(await store_items(node, body.steps, wall_ms()))
    except TooLarge as error:
        raise ApiError(413, f"values: {error}", "values") from error


async def _check_may_read(node: NodeApi, run: TaskId, request: web.Request) -> None:
    """A worker for some queues may learn of other queues only how their tasks and runs have ended."""
    queues = request[QUEUES] if request[ROLE] == WORKER else ()
    if queues and (await summary_of(node, id_text(run))).opened.queue not in queues:
        only = f"this token is only for the queues {', '.join(sorted(queues))}"
        raise ApiError(403, f"{only}, and they have no run {id_text(run)}", "id")


async def get_values(node: NodeApi, id: TaskId, request: web.Request) -> following.ValuesAnswer:
    """The values that a run has published"""
    await _check_may_read(node, id, request)
    return following.values_of(await history_of(node, id_text(id)))


class PagesQuery(Query):
    first: Annotated[int, Meta(ge=-1, description="the number of a page; -1: that of the last restart")] = -1


async def get_pages(node: NodeApi, id: TaskId, query: PagesQuery) -> following.PagesAnswer:
    """The history of a run, as it is stored

    `oncekeeper workflow replay` reads it. Other programs should use the timeline.
    """
    return await following.run_pages(node, id_text(id), query.first)


class RunActAnswer(msgspec.Struct):
    id: str
    state: RunState


class RunCancelBody(ActBody):
    force: Annotated[bool, Meta(description="end it at once, without calling its function")] = False


async def post_cancel(node: NodeApi, id: TaskId, body: RunCancelBody) -> RunActAnswer:
    """Cancel a run

    Its function gets an error, and then the run undoes its steps. So `state` may be `running`. Its children are
    cancelled, too, and its steps get no further attempt. Asking again is safe. 409: it has ended.
    """
    return RunActAnswer(
        id_text(id), await RunSteering(node, wall_ms(), body.name()).cancel(id_text(id), body.force)
    )


async def post_steps(node: NodeApi, id: TaskId, body: ActBody, request: web.Request) -> RunActAnswer:
    """Stop or reopen the steps of a run, and cancel its idle timers, as its history says

    Workers call it after an end, a cancel, a failure or a retry. It decides nothing, so asking again is safe.
    """
    if request[ROLE] == WORKER:
        check_all_queues(request[QUEUES])
    steering = RunSteering(node, wall_ms(), SUBMITTER + id_text(id))
    return RunActAnswer(id_text(id), await steering.steer_steps(id_text(id)))


class RunRetryAnswer(RunActAnswer):
    notes: Annotated[
        list[str], Meta(description="what has got the result, and what the retry has left as it is")
    ]
    effect: Annotated[
        RetryEffect,
        Meta(
            description="what is tried again; blocked: only the function, because its failed step may not start"
        ),
    ]


class RunRetryBody(ActBody):
    result: Annotated[
        msgspec.Raw, Meta(description="a step's lost result; or null, if a person has done a failed undo")
    ] = msgspec.field(default_factory=msgspec.Raw)
    step: Annotated[
        str | None,
        Meta(description="the run's `result_for`; needed for an undo, and a result that an undo takes"),
    ] = None


async def post_retry(node: NodeApi, id: TaskId, body: RunRetryBody) -> RunRetryAnswer:
    """Let a failed or stopped run go on

    A failed run goes on from its failed step, and a child's failed undo is tried again. 409: the run is over, or
    its parent has got its failure.
    """
    check_value("result", body.result or NULL)
    steering = RunSteering(node, wall_ms(), body.name())
    return RunRetryAnswer(id_text(id), *await steering.retry(id_text(id), body.result or None, body.step))


class TrustAnswer(msgspec.Struct):
    were_in_doubt: bool


async def post_trust(node: NodeApi, body: ActBody) -> TrustAnswer:
    """Let the runs from before a restore start their further steps as usual

    A step that had run after the backup then runs again. Steps that are in doubt already stay so. Asking again is
    safe.
    """
    return TrustAnswer(await trust_runs(node, body.name()))


class MessageBody(msgspec.Struct, forbid_unknown_fields=True):
    name: Annotated[Text, Meta(min_length=1, description="as in the workflow's `receive`")]
    value: msgspec.Raw = msgspec.field(default_factory=lambda: NULL)
    run: Annotated[str | None, Meta(description="the id of the run")] = None
    run_key: Annotated[
        str | None, Meta(description="instead of `run`: the key with which it is submitted")
    ] = None
    key: Annotated[
        str | None, Meta(description="of several messages with one key, the run gets the first")
    ] = None


class MessageAnswer(msgspec.Struct):
    run: str
    is_duplicate: bool


async def post_message(node: NodeApi, request: web.Request, name: str, body: MessageBody) -> MessageAnswer:
    """Send a message to a run

    The message is stored durably before the answer. The run need not wait for it yet, or even have begun. Give it a
    `key`, and you can safely send it again after 504. 404: there is no such workflow. 409: the run is over.
    """
    if (workflow := node.handlers.get(name)) is None or not workflow.starts_runs:
        known = ", ".join(sorted(each for each, info in node.handlers.items() if info.starts_runs)) or "none"
        raise ApiError(404, f"name: there is no workflow {name}; this cluster has: {known}", "name")
    if (body.run is None) == (body.run_key is None):
        raise ApiError(400, "run: give either `run` or `run_key`", "run")
    check_value("value", body.value)
    for field, key in (("run_key", body.run_key), ("key", body.key)):
        try:
            check_key("-" if key is None else key)
        except InvalidTask as error:
            raise ApiError(400, f"{field}: {error.rule}", field) from None
    run = id_text(
        read_id(body.run, "run") if body.run is not None else keyed_id(workflow.queue, body.run_key or "")
    )
    key = None if body.key is None else message_key(run, body.key)
    await _check_takes_messages(node, run, name, None if key is None else keyed_id(workflow.queue, key))
    task = {"handler": name + MESSAGE, "body": {"run": run, "name": body.name, "value": body.value}}
    task |= {} if key is None else {"key": key}
    origin = Origin(request[WHO], request.remote, request.headers.get("User-Agent", ""))
    answer = await submit_body(node, request.app, msgspec.json.encode(task), JSON, origin)
    return MessageAnswer(run, bool(answer.duplicates))


async def _check_takes_messages(node: NodeApi, run: str, workflow: str, message: TaskId | None) -> None:
    """``message``: its id, if it has a key. One that was sent before may have ended the run, and is no mistake."""
    if (summary := await find_summary(node, run)) is None:
        return
    if summary.opened.workflow != workflow:
        raise ApiError(409, f"run: {run} belongs to the workflow {summary.opened.workflow}", "run")
    if summary.is_over:
        await fresh(node)
        if message is None or node.ledger.describe(message).state == "new":
            raise ApiError(409, f"run: {run} is over, so nothing was sent", "run", state=summary.state)


def check_value(field: str, text: msgspec.Raw) -> None:
    """A history keeps the text for good, so every reader must be able to decode it."""
    if len(text) > VALUE_BYTES_MAX:
        raise ApiError(
            413, f"{field}: has {len(text):,} bytes, and a workflow takes {VALUE_BYTES_MAX:,}", field
        )
    try:
        check_nesting(bytes(text))
        msgspec.json.decode(text)
    except InvalidTask as error:
        raise ApiError(400, f"{field}: {error.rule}", field) from None
    except UNDECODABLE as error:
        raise ApiError(400, f"{field}: {explain(error, field)[1]}", field) from None
