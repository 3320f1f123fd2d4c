"""Shows one task: its message, state, history and result. Cancels, retries and reschedules it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from enum import Enum
from functools import partial
from typing import Annotated, Any

import msgspec
from aiohttp import web
from msgspec import UNSET, Meta, UnsetType

from oncekeeper.connection.discovery import WORKER
from oncekeeper.context import TaskProgress
from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.log.fingerprints import shown_submitter
from oncekeeper.node.api import ApiError, Faults, NodeApi, fresh
from oncekeeper.node.history.model import Attempt, Ending, EventKind, RecordedEvent
from oncekeeper.node.http.requests import QUEUES, ROLE, ActBody, EpochMs, LocalQuery, Query
from oncekeeper.node.operations import cancel_and_retry
from oncekeeper.node.operations.close import ClosedRow
from oncekeeper.node.operations.reschedule import ANSWER_PEER_MS, reschedule
from oncekeeper.node.operations.worker_rights import check_may_stop
from oncekeeper.node.views.graph.tree import Branch, tree_of
from oncekeeper.node.views.runs.loading import find_summary
from oncekeeper.node.views.task import results, why
from oncekeeper.node.views.task.attempts import doubt_of, last_failure
from oncekeeper.node.views.task.histories import TaskHistory, local_history
from oncekeeper.node.views.task.limits_of_task import TaskLimit
from oncekeeper.node.views.task.lookup import gather, refused_submits
from oncekeeper.node.views.task.merged_tasks import acting_for
from oncekeeper.node.views.task.readers import error_for, is_of_queues, is_open_to_submitters, shown_error
from oncekeeper.node.views.task.state import FINAL, ShownState, ledger_state
from oncekeeper.node.views.task.summary import summary
from oncekeeper.node.views.task.task_facts import Facts, LogEntryRef, closing
from oncekeeper.node.views.task.task_logs import LogsAnswer, task_logs
from oncekeeper.node.views.task.texts import read_id, when
from oncekeeper.node.views.task.value_of_task import ShownValue
from oncekeeper.runs.entries import RunSummary
from oncekeeper.runs.names import run_in
from oncekeeper.task_info import error_class
from oncekeeper.text.cutting import cut_bytes
from oncekeeper.text.words import state_name

WAIT_MS_MAX = 60_000
PARTITIONS_MAX = 4096
START_BYTES = 4000  # of a value that is left out
MANY_MAX = 1000  # tasks of one request


def one_of(kind: type[Enum]) -> Meta:
    return Meta(extra_json_schema={"enum": [each.name.lower() for each in kind]})


class LeftOut(msgspec.Struct):
    """A value that is longer than `value_bytes`: its length, and the start of its JSON text."""

    bytes: int
    start: str


WaitedMs = Annotated[
    int | None, Meta(description="since the task was submitted or due, or its previous attempt had ended")
]


class AttemptRow(msgspec.Struct, kw_only=True):
    attempt: int
    fence: int
    node: str
    claimed: str | None
    started: str | None
    ended: str | None
    ending: Annotated[str, one_of(Ending)]
    result: Any
    error: str | None
    error_class: Annotated[str | None, Meta(description="the full path of the exception's class")]
    trace: str | None
    cause: Annotated[str | None, Meta(description="of a failure, as in /v1/errors")]
    waited_ms: WaitedMs = None
    result_left_out: LeftOut | UnsetType = UNSET


class RunningRow(msgspec.Struct):
    """The attempt that has not ended yet."""

    attempt: int
    fence: int
    node: str
    claimed: str | None


class EventRow(msgspec.Struct, kw_only=True):
    index: int
    kind: Annotated[str, one_of(EventKind)]
    at: str | None
    fence: int | None
    node: str | None
    what: str | None
    by: str | None
    reason: str | None


class Parked(msgspec.Struct):
    kind: str
    reason: str


class TaskAnswer(msgspec.Struct, kw_only=True):
    id: str
    state: str
    queue: str | None
    handler: str | None
    key: str | None
    body: Any
    ttr_ms: int | None
    priority: Annotated[int | None, Meta(description="null: the handler's own")]
    traceparent: str | None
    due: str | None
    submitted: str | None
    submitted_by: str | None
    attempt: int | None
    fence: int | None
    node: str | None
    due_in_ms: int
    held: bool
    log: tuple[LogEntryRef, ...]
    aside: Parked | None
    attempts: list[AttemptRow]
    events: list[EventRow]
    progress: TaskProgress | None
    unreachable: tuple[str, ...]
    stale: bool
    state_name: Annotated[str, Meta(description='for people, such as "retrying" or "in doubt"')] = ""
    summary: Annotated[list[str], Meta(description="its state and the cause, in four lines at most")] = []
    faults: Faults = {}
    running: RunningRow | None = None
    error: Annotated[
        str | None, Meta(description="of the last attempt that failed, unless it is executed")
    ] = None
    doubt: Annotated[str | None, Meta(description="why it is unknown whether it took effect")] = None
    limits: Annotated[tuple[TaskLimit, ...], Meta(description="those that hold for it, if it waits")] = ()
    waited_ms: WaitedMs = None
    closed: Annotated[ClosedRow | None, Meta(description="if it was a dead letter, and was closed")] = None
    merged_into: Annotated[
        str | None,
        Meta(description="the task that runs in its place; state and attempts are those of that task"),
    ] = None
    value: ShownValue | None = None
    run: Annotated[str | None, Meta(description="the run of a workflow that it begins, or works for")] = None
    twice: Annotated[bool, Meta(description="it may have taken effect twice, and that is not dismissed")] = (
        False
    )
    story: list[str] | UnsetType = UNSET
    refused_submits: Annotated[
        list[str] | UnsetType, Meta(description="the dead letters of later submits of its key")
    ] = UNSET
    body_left_out: LeftOut | UnsetType = UNSET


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


def for_submitter(whole: TaskAnswer, is_open: bool, last_error: str | None = None) -> TaskAnswer:
    """Returns what a submitter's token may read. ``is_open``: it may read the arguments of this task.
    ``last_error``: what it may read of ``whole.error``.

    Most ids can be guessed, so the token can ask about the tasks of all other submitters. It gets no arguments, and
    no texts that may quote them. The answer is built anew, so that a new field is not shown by mistake."""
    has_errors = is_open and whole.merged_into is None  # those of another task may quote its arguments
    attempts = [
        AttemptRow(
            attempt=row.attempt, fence=row.fence, node=row.node, claimed=row.claimed, started=row.started,
            ended=row.ended, ending=row.ending, result=row.result, error_class=row.error_class, cause=None,
            error=row.error if has_errors else last_error if row.error == whole.error else None,
            trace=row.trace if has_errors else None,
        )
        for row in whole.attempts
    ]  # fmt: skip
    return TaskAnswer(
        id=whole.id, state=whole.state, queue=whole.queue, handler=whole.handler,
        key=whole.key if is_open else None, body=whole.body if is_open else None, ttr_ms=whole.ttr_ms,
        priority=whole.priority, traceparent=None, due=whole.due, submitted=whole.submitted, submitted_by=None,
        attempt=whole.attempt, fence=whole.fence, node=whole.node, due_in_ms=whole.due_in_ms, held=whole.held,
        log=(), aside=None, attempts=attempts, events=[], progress=whole.progress,
        unreachable=whole.unreachable, running=whole.running, stale=whole.stale,
        closed=whole.closed and ClosedRow("", whole.closed.at, ""), merged_into=whole.merged_into,
        error=last_error,
    )  # fmt: skip


async def get_why(node: NodeApi, id: TaskId, query: WhyQuery) -> TaskAnswer:
    """The story of one task

    Answers like `GET /v1/tasks/{id}`, and adds `story`: sentences that say what happened, oldest first.
    """
    facts = await gather(node, id, ended=True)
    answer = msgspec.structs.replace(view(facts), story=why.story(facts))
    if letters := await node.with_log(partial(refused_submits, id)):
        answer.refused_submits = [id_text(each) for each in letters]
    if await _run_begun_by(node, id) is not None:
        answer.run = answer.id
    if query.value_bytes:
        answer.body, answer.body_left_out = _within(answer.body, query.value_bytes)
        for row in answer.attempts:
            row.result, row.result_left_out = _within(row.result, query.value_bytes)
    return answer


async def _run_begun_by(node: NodeApi, task_id: TaskId) -> RunSummary | None:
    """Asks the log, because a run may be open for longer than any node remembers the handler of its task."""
    has_workflows = any(each.starts_runs for each in node.handlers.values())
    may_have_begun = has_workflows and node.ledger.describe(task_id).state == "executed"
    return await find_summary(node, id_text(task_id)) if may_have_begun else None


def _within(value: msgspec.Raw | None, bytes_max: int) -> tuple[msgspec.Raw | None, LeftOut | UnsetType]:
    if value is None or len(value) <= bytes_max:
        return value, UNSET
    return None, LeftOut(len(value), cut_bytes(bytes(value), START_BYTES))


_OF_THE_RUN = (
    "state", "attempt", "fence", "node", "due_in_ms", "held", "attempts", "progress", "running", "error", "doubt",
    "limits", "closed", "value", "twice",
)  # fmt: skip
"""The fields that a merged task takes from its lead."""


def view(facts: Facts) -> TaskAnswer:
    own = _own_view(facts)
    if facts.lead is None:
        return own
    lead = _own_view(facts.lead)
    taken = {name: getattr(lead, name) for name in _OF_THE_RUN}
    names = {"handler": own.handler or lead.handler, "queue": own.queue or lead.queue}
    return msgspec.structs.replace(own, merged_into=lead.id, **taken, **names)


def _own_view(facts: Facts) -> TaskAnswer:
    view = _view_of_facts(facts)
    if (refused := facts.refused) is None:
        return view
    return msgspec.structs.replace(
        view,
        queue=refused.queue,
        handler=refused.handler,
        key=refused.keys[0] if refused.keys else None,
        body=msgspec.Raw(refused.bodies[0]),
        submitted=when(refused.submitted_ms),
        submitted_by=shown_submitter(refused) or None,
    )


def _view_of_facts(facts: Facts) -> TaskAnswer:
    batch = facts.batch
    standing = facts.standing
    # The history remembers the handler for longer than the log has the message.
    handler = facts.handler or next((attempt.handler for attempt in facts.attempts), None)
    failure = last_failure(facts.attempts) if facts.state != ShownState.EXECUTED else None
    running = None
    closed = closing(facts)
    if facts.state == ShownState.RUNNING:
        running = RunningRow(standing.attempt, standing.fence, standing.node, when(facts.claimed_ms))
    waits_until_ms = {"waiting": facts.now_ms, "running": facts.claimed_ms}.get(facts.state, 0)
    return TaskAnswer(
        id=id_text(facts.id), state=facts.state, queue=facts.queue or None, handler=handler or None,
        key=facts.key or None, body=msgspec.Raw(batch.bodies[0]) if batch is not None else None,
        ttr_ms=batch.ttr_ms if batch is not None else None,
        priority=batch.priority if batch is not None else None,
        traceparent=(batch.traceparent or None) if batch is not None else None, due=when(facts.due_ms),
        submitted=when(facts.submitted_ms), submitted_by=facts.submitted_by or None,
        attempt=standing.attempt or None, fence=standing.fence or None, node=standing.node or None,
        due_in_ms=facts.due_in_ms, held=bool(standing.held_by), log=facts.places,
        aside=Parked(facts.parked, facts.parked_reason) if facts.parked else None,
        attempts=[_attempt_row(facts, attempt) for attempt in facts.attempts],
        events=[_event_row(event) for event in facts.events],
        progress=facts.progress,
        unreachable=facts.unreachable,
        stale=facts.stale,
        state_name=state_name(facts.label), summary=summary(facts),
        faults=facts.faults, running=running, error=failure.error if failure else None,
        doubt=doubt_of(standing, facts.attempts) or None, limits=facts.limits, value=facts.value,
        waited_ms=_waited_ms(facts, waits_until_ms, facts.attempts),
        closed=closed and ClosedRow(closed.by, when(closed.at_ms), closed.reason),
        run=run_in(facts.key, facts.submitted_by) or None,
        twice=facts.late_effect is not None and not facts.late_effect.dismissed_by,
    )  # fmt: skip


def _waited_ms(facts: Facts, until_ms: int, before: Sequence[Attempt]) -> int | None:
    """``before``: the attempts that had ended by then."""
    # After a reschedule, the message may name a time that is later than the start.
    due_ms = facts.due_ms if facts.due_ms <= until_ms else 0
    since_ms = max(facts.submitted_ms, due_ms, *(each.ended_ms for each in before))
    return max(0, until_ms - since_ms) if since_ms and until_ms else None


def _attempt_row(facts: Facts, attempt: Attempt) -> AttemptRow:
    before = [each for each in facts.attempts if each.fence < attempt.fence]
    return AttemptRow(
        attempt=attempt.attempt, fence=attempt.fence, node=attempt.node, claimed=when(attempt.claimed_ms),
        started=when(attempt.started_ms), ended=when(attempt.ended_ms), ending=attempt.ending.name.lower(),
        result=msgspec.Raw(attempt.results[0]) if attempt.results else None, error=attempt.error or None,
        error_class=error_class(attempt.error, attempt.trace),
        trace=attempt.trace or None, cause=attempt.cause.id if attempt.cause is not None else None,
        waited_ms=_waited_ms(facts, attempt.started_ms or attempt.claimed_ms, before),
    )  # fmt: skip


def _event_row(event: RecordedEvent) -> EventRow:
    return EventRow(
        index=event.index, kind=event.kind.name.lower(), at=when(event.at_ms), fence=event.fence or None,
        node=event.node or None, what=event.what or None, by=event.by or None, reason=event.reason or None,
    )  # fmt: skip


async def get_tree(node: NodeApi, id: TaskId) -> Branch:
    """Which tasks come before a task

    `before` has the tasks that it waits for (`after` in its message), each with its own `before`. Consecutive tasks
    that were submitted together are one branch. `more` counts those that were left out of a large tree.
    """
    return await tree_of(node, id)


# --- what it has printed ------------------------------------------------------------------------------------


async def get_logs(node: NodeApi, id: TaskId, query: LocalQuery) -> LogsAnswer:
    """What a task has printed and logged

    The output of failed attempts is kept as long as the history. That of other attempts is kept only while they
    run, and for a short time after.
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
        if answer.result is None and await _run_begun_by(node, id) is not None:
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


# --- changes ------------------------------------------------------------------------------------------------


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
    elif (run := await _run_begun_by(node, id)) is not None and not run.is_over:
        hint = f"it has begun a run of a workflow: oncekeeper workflow cancel {id_text(id)}"
        raise ApiError(
            409, f"too late to cancel: {hint}", outcome="too late", state="executed", id=id_text(id)
        )
    if body.running:
        state = await cancel_and_retry.stop(node, id, body.name())
        return ActAnswer(id_text(id), "cancelled" if state == ShownState.CANCELLED else "stopped", state)
    await cancel_and_retry.cancel(node, id, body.name(), handlers=node.handlers)
    return ActAnswer(id_text(id), "cancelled", "cancelled")


async def post_retry(node: NodeApi, id: TaskId, body: ActBody) -> ActAnswer:
    """Run a dead or cancelled task again

    It begins with attempt 1. 409: it is neither dead nor cancelled, or its message is gone (`outcome`).
    """
    await cancel_and_retry.retry(node, id, body.name())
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
    return await do_many(node, body, partial(cancel_and_retry.cancel_all, handlers=node.handlers))


async def post_retry_many(node: NodeApi, body: ManyBody) -> ManyAnswer:
    """Run dead or cancelled tasks again

    `refused` names those that are in another state, or whose message is gone.
    """
    return await do_many(node, body, cancel_and_retry.retry_all)


async def do_many(
    node: NodeApi,
    body: ManyBody,
    act: Callable[[NodeApi, list[TaskId], str], Awaitable[cancel_and_retry.Refusals]],
) -> ManyAnswer:
    ids = list(dict.fromkeys(read_id(given, f"ids[{at}]") for at, given in enumerate(body.ids)))
    refused = await act(node, ids, body.name())
    rows = [RefusedRow(id_text(task_id), error.message) for task_id, error in refused.items()]
    return ManyAnswer(len(ids) - len(rows), rows)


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
