"""Shows one task: its message, state, history, output and result. Counts the states of several."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from functools import partial
from typing import Annotated, Any

import msgspec
from aiohttp import web
from msgspec import UNSET, Meta, UnsetType

from oncekeeper.connection.discovery import WORKER
from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.node.api import ApiError, NodeApi, fresh
from oncekeeper.node.http.requests import QUEUES, ROLE, LocalQuery, Query
from oncekeeper.node.http.task_answer import LeftOut, TaskAnswer, for_submitter, view
from oncekeeper.node.views.graph.tree import Branch, tree_of
from oncekeeper.node.views.runs.loading import find_summary
from oncekeeper.node.views.task import results, why
from oncekeeper.node.views.task.histories import TaskHistory, local_history
from oncekeeper.node.views.task.lookup import gather, refused_submits
from oncekeeper.node.views.task.merged_tasks import acting_for
from oncekeeper.node.views.task.readers import error_for, is_of_queues, is_open_to_submitters, shown_error
from oncekeeper.node.views.task.state import FINAL, ShownState, ledger_state
from oncekeeper.node.views.task.task_logs import LogsAnswer, task_logs
from oncekeeper.node.views.task.texts import read_id
from oncekeeper.runs.pages import RunSummary
from oncekeeper.text.cutting import cut_bytes

WAIT_MS_MAX = 60_000
START_BYTES = 4000  # of a value that is left out
MANY_MAX = 1000  # tasks of one request


class TaskQuery(LocalQuery):
    search: Annotated[
        bool,
        Meta(
            description="0: a log without an index is not searched, so the message may be missing, and a task "
            "that has not started may be unknown"
        ),
    ] = True
    ended: Annotated[
        bool, Meta(description="1: such a log is also searched for the message of a task that has ended")
    ] = False


class WhyQuery(Query):
    value_bytes: Annotated[int, Meta(ge=0, description="a longer body or result is null; 0: no limit")] = 0


async def get_task(
    node: NodeApi, id: TaskId, query: TaskQuery, request: web.Request
) -> TaskAnswer | TaskHistory:
    """One task

    The answer has its message, state, places in the log and attempts, and the decisions about it. The role
    `submit` gets only [a part](../operate/security.md#roles) of that, and so does a worker for the
    tasks of other queues.
    """
    role = request[ROLE]
    sees_all = role not in ("submit", WORKER)
    if query.local:
        if not sees_all:
            raise ApiError(403, f"the role of this token is {role}; local needs view or admin", "local")
        return await local_history(node, id)
    facts = await gather(node, id, scan=query.search, ended=query.ended)
    if sees_all or (role == WORKER and is_of_queues(facts, request[QUEUES])):
        return view(facts)
    whole = view(facts)
    error = whole.error and error_for(node, role, request[QUEUES], facts, whole.error)
    return for_submitter(whole, role != WORKER and is_open_to_submitters(node, facts), error)


async def get_why(node: NodeApi, id: TaskId, query: WhyQuery) -> TaskAnswer:
    """The story of one task

    Answers like `GET /v1/tasks/{id}`, and adds `story`: sentences that say what happened, oldest first.
    """
    facts = await gather(node, id, ended=True)
    answer = msgspec.structs.replace(view(facts), story=why.story(facts))
    if letters := await node.with_log(partial(refused_submits, id)):
        answer.refused_submits = [id_text(each) for each in letters]
    if await run_begun_by(node, id) is not None:
        answer.run = answer.id
    if query.value_bytes:
        answer.body, answer.body_left_out = _within(answer.body, query.value_bytes)
        for row in answer.attempts:
            row.result, row.result_left_out = _within(row.result, query.value_bytes)
    return answer


async def run_begun_by(node: NodeApi, task_id: TaskId) -> RunSummary | None:
    """Asks the log, because a run may be open for longer than any node remembers the handler of its task."""
    has_workflows = any(each.starts_runs for each in node.handlers.values())
    may_have_begun = has_workflows and node.ledger.describe(task_id).state == "executed"
    return await find_summary(node, id_text(task_id)) if may_have_begun else None


def _within(value: msgspec.Raw | None, bytes_max: int) -> tuple[msgspec.Raw | None, LeftOut | UnsetType]:
    if value is None or len(value) <= bytes_max:
        return value, UNSET
    return None, LeftOut(len(value), cut_bytes(bytes(value), START_BYTES))


async def get_tree(node: NodeApi, id: TaskId) -> Branch:
    """Which tasks come before a task

    `before` has the tasks that it waits for (`after` in its message), each with its own `before`. Consecutive tasks
    that were submitted together are one branch. `more` counts those that were left out of a large tree.
    """
    return await tree_of(node, id)


# --- what it has printed ------------------------------------------------------------------------------------


async def get_logs(node: NodeApi, id: TaskId, query: LocalQuery) -> LogsAnswer:
    """What a task has printed and logged

    Each node keeps the output of its last 10,000 failed attempts, at most as long as the history. That of other
    attempts is kept only while they run, and for a short time after.
    """
    return await task_logs(node, id if query.local else await results.who_runs(node, id), query.local)


# --- results ------------------------------------------------------------------------------------------------


class ResultQuery(Query):
    wait_ms: Annotated[int, Meta(ge=0, le=WAIT_MS_MAX, description="wait so long for it to end")] = 0


class ResultAnswer(msgspec.Struct):
    id: str
    state: str
    done: bool = False
    known: bool = False
    result: Any = None
    error: str | None = None
    note: str | UnsetType = UNSET
    unreachable: tuple[str, ...] | UnsetType = UNSET
    unserved: bool | UnsetType = UNSET
    starts_run: bool | UnsetType = UNSET
    held: bool | UnsetType = UNSET


async def get_result(node: NodeApi, id: TaskId, query: ResultQuery, request: web.Request) -> ResultAnswer:
    """The result of a task

    `done` says that it ended (executed, dead or cancelled). `known` says that `result` is what the handler
    returned; an executed task without a known result was settled by evidence, or its history is lost
    (`note`). `error` is why it is a dead letter. A merged task has the answer of the task that stands for it.
    `unserved` says that the task neither runs nor can start, because no node takes tasks, as when all stop.
    `held` says that it is in doubt, and waits for a person.
    `starts_run`: the task has only begun a run of a workflow, whose result is at `/v1/runs/{id}/result`.

    The role `submit` gets the error without the task's arguments. A worker gets only the class of the error if
    the task is in another queue.
    """
    asked = id_text(id)
    shown = partial(shown_error, node, request[ROLE], request[QUEUES], id)
    state = await results.wait_until_ended(node, id, query.wait_ms)
    if state == ShownState.CANCELLED and (lead := await results.failed_lead(node, id)) is not None:
        with suppress(ApiError):  # if the lead is forgotten, the task's own state is all that is known
            state = await results.wait_until_ended(node, lead, query.wait_ms)
            id = lead
    answer = ResultAnswer(asked, state, done=state in FINAL)
    if state == ShownState.IN_DOUBT and node.ledger.describe(acting_for(node.ledger, id)).held_by:
        answer.held = True
    if not answer.done and await results.is_unserved(node, id):
        answer.unserved = True
    elif state == ShownState.EXECUTED:
        found = await results.find_result(node, id)
        answer.known = found.known
        if not found.known:
            answer.note = found.note
            answer.unreachable = found.unreachable
            if found.error:
                answer.note = f"it took effect, and {await shown(found.error)}"
        elif found.body is not None:
            answer.result = msgspec.Raw(found.body)
        if answer.result is None and await run_begun_by(node, id) is not None:
            answer.starts_run = True
    elif state == ShownState.DEAD:
        answer.error = await shown(await results.last_error(node, id))
    elif node.ledger.describe(id).is_closed:
        error = await shown(await results.last_error(node, id))
        answer.error = f"it was a dead letter, and was closed: {error}"
    elif state == ShownState.CANCELLED:
        answer.error = "it was cancelled before it started"
        if node.ledger.describe(id).fence:
            answer.error = f"it was cancelled after a node had claimed it: see oncekeeper why {asked}"
    return answer


# --- several tasks ------------------------------------------------------------------------------------------


class StatesBody(msgspec.Struct, forbid_unknown_fields=True):
    ids: Annotated[list[str], Meta(max_length=MANY_MAX)]


class StatesAnswer(msgspec.Struct):
    states: dict[str, int]


async def post_states(node: NodeApi, body: StatesBody) -> StatesAnswer:
    """How many of these tasks are in which state

    Only the ledger is asked. So a task counts as `waiting` also if it has a delay or a debounce, or does not exist.
    """
    ids = [read_id(given, f"ids[{at}]") for at, given in enumerate(body.ids)]
    await fresh(node)
    return StatesAnswer(dict(Counter(ledger_state(node.ledger, task_id) for task_id in ids)))
