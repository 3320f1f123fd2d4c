"""Reads the tasks of a request, lets node/operations/submit.py take them, and writes their ids."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from itertools import count, islice
from typing import Annotated, NamedTuple

import msgspec
from aiohttp import web
from msgspec import UNSET, Meta, UnsetType

from oncekeeper.dedup.ids import id_text, parse_id
from oncekeeper.errors import InvalidTask
from oncekeeper.log.fingerprints import ANY_ARGUMENTS, has_own_number, with_given_id
from oncekeeper.message.decoding_errors import UNDECODABLE, explain
from oncekeeper.message.envelope import ENQUEUED, THENS, Message
from oncekeeper.message.parent_names import names_cluster, parent_text
from oncekeeper.message.times import DUE_MS_MAX, DUE_RULE, wall_ms
from oncekeeper.message.validation import check_nesting
from oncekeeper.message.wire import WireMessage, check_options_size, validate_message
from oncekeeper.node.api import ApiError, NodeApi
from oncekeeper.node.http.requests import (
    BLOCKS,
    BODY_BYTES_MAX,
    PARSED_HERE_BYTES,
    WHO,
    Query,
    read_bytes,
    without_mark,
)
from oncekeeper.node.operations.first_tasks import FirstTasks, is_unique
from oncekeeper.node.operations.submit import (
    IDS_MAX,
    IdBlocks,
    allocate,
    check_messages,
    rehearse,
    submit,
    wrong_field,
)
from oncekeeper.node.views.task.texts import read_id
from oncekeeper.submits.parent import with_cluster
from oncekeeper.text.cutting import cut
from oncekeeper.text.strict_json import contradiction_in
from oncekeeper.text.text_files import why_no_json

FIRSTS: web.AppKey[FirstTasks] = web.AppKey("firsts")
NDJSON = "application/x-ndjson"
TASKS_MAX = 20_000  # of one request; each takes some microseconds of the event loop, which also serves Raft
EXPLAINED_BYTES = 1 << 20  # a wrong text up to this length is parsed again, to name its mistake
_LINE = re.compile(rb"\S[^\n]*")  # a line that is not empty


class IdsBody(msgspec.Struct, forbid_unknown_fields=True):
    count: Annotated[int, Meta(ge=1, le=IDS_MAX)]


class IdsAnswer(msgspec.Struct):
    start: int
    count: int
    cluster: str


async def post_ids(node: NodeApi, body: IdsBody) -> IdsAnswer:
    """Allocate a range of ids

    For clients that write to the log themselves. `start` to `start + count - 1` are the caller's alone, in the
    cluster whose id is `cluster`.
    """
    block = await allocate(node, body.count)
    return IdsAnswer(block.start, block.count, node.identity.cluster_id)


class TasksBody(msgspec.Struct):
    tasks: list[WireMessage]


class _AnyBody(msgspec.Struct):
    tasks: msgspec.Raw = msgspec.Raw()  # empty: the request is one task


class _OnlyTasks(msgspec.Struct, forbid_unknown_fields=True):
    tasks: msgspec.Raw


_decode_tasks = msgspec.json.Decoder(_AnyBody).decode
_decode_only_tasks = msgspec.json.Decoder(_OnlyTasks).decode


class SubmitAnswer(msgspec.Struct):
    ids: list[str]
    duplicates: int
    past: int | UnsetType = UNSET


class SubmitQuery(Query):
    together: Annotated[
        bool,
        Meta(description="a node of 0.3.0 or earlier refuses the tasks if its log cannot store all or none"),
    ] = False
    is_new: Annotated[
        bool, Meta(description="take tasks of handlers that no remote worker or container has yet; they wait")
    ] = False
    parent: Annotated[
        str | None, Meta(description="the id of the running task that submits these; its flow includes them")
    ] = None


class Origin(NamedTuple):
    """Where a request comes from. ``who``: the person or program whose key it has; "" for another token."""

    who: str
    remote: str | None
    agent: str = ""
    parent: str = ""  # as ``submitted_by`` names it

    def name(self) -> str:
        agent = cut(self.agent, 80)
        told = f" ({agent})" if agent.isprintable() and agent else ""
        return self.who or f"HTTP from {self.remote or 'somewhere'}{told}"


async def post_tasks(node: NodeApi, request: web.Request, query: SubmitQuery) -> SubmitAnswer:
    """Submit tasks

    Send one message, or `{"tasks": [...]}`, or one message per line as application/x-ndjson. All tasks are stored
    durably before the answer, or none. `duplicates` counts tasks that were submitted before, and do not run again.
    `past` counts tasks whose `due` is past, and which run now. After 503 nothing was stored. After 504 (`unknown:
    true`), send the same tasks again with the `ids` of the answer. 409: a `key` or `id` belongs to a task with
    another handler or body.

    A single `unique` task without `id`, `key`, `due` and `after` gets the id of the task that stands for it.
    """
    raw = await _read(request)
    origin = Origin(request[WHO], request.remote, request.headers.get("User-Agent", ""), _parent(node, query))
    return await submit_body(node, request.app, raw, request.content_type, origin, query.is_new)


async def submit_body(
    node: NodeApi, app: web.Application, raw: bytes, content_type: str, origin: Origin, is_new: bool = False
) -> SubmitAnswer:
    messages, bulk = await _messages(node, raw, content_type, origin)
    store = partial(_store, node, app[BLOCKS], messages, bulk, is_new)
    if len(messages) == 1 and len(raw) <= PARSED_HERE_BYTES and _takes_first_id(node, messages[0]):
        return await _submit_unique(node, app[FIRSTS], messages[0], store)
    return await store()


class CheckQuery(Query):
    is_new: Annotated[bool, Meta(description="as for POST /v1/tasks")] = False


class MissingRow(msgspec.Struct):
    at: int
    id: str


class CheckedAnswer(msgspec.Struct):
    ids: list[str | None]
    missing: list[MissingRow]
    cluster: str


async def post_check(node: NodeApi, request: web.Request, query: CheckQuery) -> CheckedAnswer:
    """Check tasks, and store nothing

    For more tasks than one request takes: check all parts before you submit the first. It takes and refuses what
    POST /v1/tasks does, with one exception: `missing` lists the ids in `after` that are no tasks yet, each with the
    position of a message that names it. `ids` has null for a task without `id` and `key`. `cluster` is the id of
    this cluster.
    """
    origin = Origin(request[WHO], request.remote)
    messages, bulk = await _messages(node, await _read(request), request.content_type, origin)
    missing = await rehearse(node, messages, bulk=bulk, is_new=query.is_new)
    return CheckedAnswer(
        [None if message.id is None else id_text(message.id) for message in messages],
        [MissingRow(at, id_text(task_id)) for at, task_id in missing],
        node.identity.cluster_id,
    )


async def _read(request: web.Request) -> bytes:
    return await read_bytes(
        request, BODY_BYTES_MAX, lambda some: asyncio.to_thread(_check_count, request.content_type, some)
    )


def _parent(node: NodeApi, query: SubmitQuery) -> str:
    if query.parent is None:
        return ""
    return with_cluster(id_text(read_id(query.parent, "parent")), node.identity.cluster_id)


def _takes_first_id(node: NodeApi, message: Message) -> bool:
    """Whether the only task of a request may get the id of another task."""
    if message.id is not None or message.due_ms or message.after:
        return False
    is_child = bool(parent_text(message.submitted_by))  # its parent's flow must list it
    return not is_child and is_unique(node.handlers.get(message.handler))


async def _submit_unique(
    node: NodeApi, firsts: FirstTasks, message: Message, store: Callable[[], Awaitable[SubmitAnswer]]
) -> SubmitAnswer:
    info = node.handlers[message.handler]
    if (first := await firsts.before_storing(info, message.body)) is not None:
        await check_messages(node, [message])
    else:
        own = await store()
        if (first := await firsts.after_storing(info, parse_id(own.ids[0]))) is None:
            return own
    return SubmitAnswer([id_text(first)], 1)


class FirstBody(msgspec.Struct, forbid_unknown_fields=True):
    handler: str
    body: Annotated[msgspec.Raw, Meta(extra_json_schema={"type": "object"})]
    id: str | None = None


class FirstAnswer(msgspec.Struct):
    id: str | None


async def post_first(node: NodeApi, request: web.Request, body: FirstBody) -> FirstAnswer:
    """The task that stands for a unique one

    For clients that choose ids themselves. Ask before you submit: if the answer has an `id`, that task stands for
    yours, and you need not submit it. Otherwise submit it, and ask again with its `id`. The node then waits up to
    two seconds, and answers with the task into which yours was merged, if any.
    """
    own = None if body.id is None else read_id(body.id, "id")
    if not is_unique(node.handlers.get(body.handler)):
        return FirstAnswer(None)
    firsts = request.app[FIRSTS]
    info = node.handlers[body.handler]
    first = await (
        firsts.before_storing(info, bytes(body.body)) if own is None else firsts.after_storing(info, own)
    )
    return FirstAnswer(None if first is None else id_text(first))


async def _store(
    node: NodeApi, blocks: IdBlocks, messages: list[Message], bulk: bool, is_new: bool
) -> SubmitAnswer:
    past = len([each for each in messages if each.due_ms and each.due_ms <= wall_ms()])
    ids, duplicates = await submit(node, blocks, messages, bulk=bulk, is_new=is_new)
    return SubmitAnswer(list(map(id_text, ids)), duplicates, past or UNSET)


async def _messages(
    node: NodeApi, raw: bytes, content_type: str, origin: Origin
) -> tuple[list[Message], bool]:
    queues = {name: info.queue for name, info in node.handlers.items()}
    if len(raw) > PARSED_HERE_BYTES:
        return await asyncio.to_thread(read_messages, raw, content_type, origin, queues)
    return read_messages(raw, content_type, origin, queues)


def read_messages(
    raw: bytes, content_type: str, origin: Origin, queues: Mapping[str, str]
) -> tuple[list[Message], bool]:
    """Returns the tasks of a request, and whether it was in a format for many tasks.

    ``queues``: the queue of each handler.
    """
    parts, bulk = _parts(content_type, raw)
    if not parts:
        raise ApiError(400, "tasks: there is none", "tasks")
    messages: list[Message] = []
    now_ms = wall_ms()
    for at, part in enumerate(parts):
        try:
            check_options_size(part)
            message = validate_message(part, queues)
            check_nesting(message.body)
        except InvalidTask as error:
            mistake = _mistake(bytes(part), content_type) if error.field == "message" else ""
            raise wrong_field(at, bulk, error.field, mistake or error.rule) from None
        if twice := contradiction_in(bytes(part)):
            raise wrong_field(at, bulk, "body" if contradiction_in(message.body) else "message", twice)
        if message.due_ms > now_ms + DUE_MS_MAX:
            raise wrong_field(at, bulk, "due", DUE_RULE)
        if message.then == ENQUEUED:
            raise wrong_field(at, bulk, "then", f"must be one of {', '.join(THENS)}, not {ENQUEUED!r}")
        if message.attempt != 1:
            raise wrong_field(at, bulk, "attempt", f"must be 1 for a new task, not {message.attempt}")
        has_given_id = isinstance(message.id, int) and not has_own_number(message)
        if origin.who or origin.parent or not message.submitted_by:
            # A flow needs the parent (node/operations/submit.py).
            parent = origin.parent or parent_text(message.submitted_by)
            by = f"{parent} on {origin.name()}" if names_cluster(parent) else origin.name()
            by += ANY_ARGUMENTS if message.submitted_by.endswith(ANY_ARGUMENTS) else ""
            message = msgspec.structs.replace(message, submitted_by=by)
        if has_given_id:  # otherwise the task would count as one that this node has numbered
            message = msgspec.structs.replace(message, submitted_by=with_given_id(message.submitted_by))
        messages.append(message)
    return messages, bulk


def _parts(content_type: str, raw: bytes) -> tuple[list[bytes | msgspec.Raw], bool]:
    """Returns the encoded tasks of a request, and whether it was in a format for many tasks."""
    raw = without_mark(raw)
    _check_count(content_type, raw)
    if content_type == NDJSON:
        return list(_LINE.findall(raw)), True
    try:
        if not _decode_tasks(raw).tasks:
            return [raw], False
        tasks = _decode_only_tasks(raw).tasks
        # A comma outside of the array means a second field. Each task is looked at later.
        if raw.count(b",") > bytes(tasks).count(b",") and (twice := contradiction_in(raw)):
            raise ApiError(400, f"tasks: {twice}", "tasks")
        return list(msgspec.json.decode(tasks, type=list[msgspec.Raw])), True
    except UNDECODABLE as error:
        field, rule = explain(error, "body")
        rule += " beside tasks" if rule == "unknown field" else ""
        raise ApiError(400, f"{field}: {_mistake(raw, content_type) or rule}", field) from None


def _mistake(text: bytes, content_type: str) -> str:
    """Returns why a request, or one of its lines, is no JSON; "" if that is not known."""
    mistake = why_no_json(text) if len(text) <= EXPLAINED_BYTES else ""
    if content_type == NDJSON:
        mistake = mistake.removeprefix("line 1, ")
        is_layout = "the text ends" in mistake or mistake.endswith("extra data")
        return f"{mistake}: each task must be in one line, with a line feed" if is_layout else mistake
    if mistake.endswith("extra data"):
        return f"{mistake}: for a task in each line, send Content-Type: {NDJSON}"
    return mistake


def _check_count(content_type: str, raw: bytes) -> None:
    """Raises ApiError if a request, or this beginning of one, has too many tasks. It only counts the tasks,
    because short tasks need many times more memory as objects than as text."""
    if len(raw) <= 2 * TASKS_MAX:
        return
    if content_type == NDJSON:
        if next(islice(_LINE.finditer(raw), TASKS_MAX, None), None):
            raise _too_many()
        return
    numbers = count(1)

    class Counted(msgspec.Struct):
        def __post_init__(self) -> None:
            if next(numbers) > TASKS_MAX:
                raise _too_many()

    try:
        msgspec.json.decode(raw, type=msgspec.defstruct("Tasks", [("tasks", list[Counted], [])]))
    except msgspec.ValidationError as error:
        field, rule = explain(error, "body")
        raise ApiError(400, f"{field}: {rule}", field) from None
    except UNDECODABLE:
        pass  # the rest has not come yet, or the next decoder tells what is wrong


def _too_many() -> ApiError:
    return ApiError(413, f"tasks: these are too many for one call: at most {TASKS_MAX}", "tasks")
