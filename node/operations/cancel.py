"""Cancels a task, or stops one that runs.

A cancel is one ledger command, so it happens on every replica or on none. Where the outcome is unknown (504),
asking again is safe.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence

from oncekeeper.dedup.ids import TaskId, id_text, ids_of
from oncekeeper.errors import LogUnusable
from oncekeeper.letters import ON_CANCELLED
from oncekeeper.log.delay_port import LogPosition
from oncekeeper.log.locating import stored_positions
from oncekeeper.log.port import TaskLog, UnknownAppend, Unsent
from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import ApiError, LedgerAndLog, NodeApi, PeerUnreachable, Unavailable
from oncekeeper.node.operations.ledger_version import await_version
from oncekeeper.node.operations.notices import are_wanted, tell_of_cancels
from oncekeeper.node.operations.proposals import PROPOSE_MS, Refusals, outcomes_of, piecewise, propose_one
from oncekeeper.node.views.task.merged_tasks import acting_for
from oncekeeper.node.views.task.state import FINAL, ledger_state
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.commands import Cancel
from oncekeeper.raft.ledger.state import STOPPED_SINCE
from oncekeeper.text.words import is_worker
from oncekeeper.worker.messages import HandlerInfo

STOP_MS = 3000  # how long to wait for the end of a task that is stopped
LEADS_MAX = 5  # how often a cancel follows a task that was merged meanwhile
MERGED = "merged"

_TOO_LATE = {
    "running": "it is running, or about to; to stop it, cancel with `running` (--running)",
    "suspect": "it is in doubt, and may have run: decide that with `oncekeeper in-doubt resolve`",
    "executed": "it is executed already",
    "dead": "it is a dead letter, and will not run again by itself; to run it, retry it; "
    "to give it up for good, close it",
    "cancelled": "it is cancelled; nothing of it will run",
}


async def cancel(
    node: LedgerAndLog,
    task_id: TaskId,
    by: str,
    timeout_ms: int = PROPOSE_MS,
    *,
    running: bool = False,
    handlers: Mapping[str, HandlerInfo] | None = None,
) -> None:
    """Makes sure that a task never starts. Raises ApiError 409 if it has started or ended, 404 if it is unknown.

    ``running``: if it has started, it will not run again, but ApiError 409 is raised all the same.
    ``handlers``: those of the application, which may want to be told.
    """
    refused = await cancel_all(node, [task_id], by, timeout_ms, running=running, handlers=handlers)
    for error in refused.values():
        raise error


async def cancel_all(
    node: LedgerAndLog,
    task_ids: Sequence[TaskId],
    by: str,
    timeout_ms: int = PROPOSE_MS,
    *,
    running: bool = False,
    after_attempt: bool = False,
    handlers: Mapping[str, HandlerInfo] | None = None,
) -> Refusals:
    """Does what ``cancel`` does for all tasks, with one command. For a merged task it cancels the lead, and
    with that all tasks that the lead stands for. ``after_attempt``: as in the command ``Cancel``."""
    refused: Refusals = {}
    for _ in range(LEADS_MAX):
        acting = {task_id: acting_for(node.ledger, task_id) for task_id in task_ids}
        own = [*dict.fromkeys(acting.values())]
        errors = await _cancel_own(
            node, own, Cancel(ids_of(own), by, running, after_attempt), timeout_ms, handlers
        )
        task_ids = []
        for task_id, actor in acting.items():
            refused.pop(task_id, None)
            if (error := errors.get(actor)) is not None:
                refused[task_id] = error
                if error.details.get("outcome") == MERGED:  # while the command was on its way
                    task_ids.append(task_id)
        if not task_ids:
            break
    return refused


async def _cancel_own(
    node: LedgerAndLog,
    task_ids: Sequence[TaskId],
    command: Cancel,
    timeout_ms: int,
    handlers: Mapping[str, HandlerInfo] | None,
) -> Refusals:
    ids = command.ids
    by = command.by
    if handlers and are_wanted(handlers, ON_CANCELLED):
        unended = [each for each in task_ids if ledger_state(node.ledger, each) not in FINAL]
        try:
            await piecewise(node, unended, functools.partial(tell_of_cancels, handlers, by, wall_ms()))
        except (Unsent, UnknownAppend, LogUnusable) as error:
            raise ApiError(
                503, f"nothing was cancelled, because on_cancelled cannot be told: {error}"
            ) from error
    answer = await propose_one(node, command, "the cancellation", timeout_ms)
    outcomes = dict(outcomes_of(ids, answer))
    refused = {
        task_id: refusal(node, task_id, outcome, "cancel")
        for task_id, outcome in outcomes.items()
        if outcome is not Outcome.SETTLED
    }
    cancelled = [task_id for task_id in outcomes if task_id not in refused]

    try:
        # The ledger forgets cancelled tasks after some time. A task that is due in a year must be gone by then,
        # otherwise it would run.
        await _drop_delayed(node, cancelled, timeout_ms)
    except (Unsent, UnknownAppend, LogUnusable, Unavailable) as error:
        raise ApiError(
            504,
            f"it is cancelled, and still kept for its due time; ask again, it is safe: {error}",
            unknown=True,
        ) from error
    return refused


async def _drop_delayed(node: LedgerAndLog, cancelled: Sequence[TaskId], timeout_ms: int) -> None:
    """Removes cancelled tasks from the store of delayed tasks."""
    places: dict[TaskId, list[LogPosition]] = {}

    def find(log: TaskLog, some: Sequence[TaskId]) -> None:
        places.update((task_id, found) for task_id in some if (found := stored_positions(log, task_id)))

    def drop(log: TaskLog, some: Sequence[TaskId]) -> None:
        log.delays.drop([place for task_id in some for place in places[task_id]])

    await piecewise(node, cancelled, find)
    if places:
        # Somebody may have retried a task since the cancel. Its new row is all that is left of it then.
        await node.barrier(timeout_ms)
        await piecewise(node, [each for each in places if not _was_freed(node, each)], drop)


def _was_freed(node: LedgerAndLog, task_id: TaskId) -> bool:
    return node.ledger.describe(task_id).state in ("waiting", "claimed", "suspect")


async def stop(node: NodeApi, task_id: TaskId, by: str) -> str:
    """Cancels a task, also while it runs, and returns its state after at most STOP_MS.

    "cancelled": it will not run again, and nothing of it took effect as far as the handler or the evidence tells.
    "suspect": it was stopped, and nobody knows yet whether it took effect. "running": it could not be stopped yet
    without harm to other tasks. In both cases it will not run again by itself.

    Raises ApiError 409 if it had ended before.
    """
    await await_version(node, STOPPED_SINCE, "running=true", "running")
    try:
        await cancel(node, task_id, by, running=True, handlers=node.handlers_to_tell)
    except ApiError as error:
        if (state := _state_by_stop(node, task_id, error)) != "running":
            return state
    else:
        return "cancelled"
    task_id = acting_for(node.ledger, task_id)
    holder = node.ledger.describe(task_id).node
    # Every node reaches a remote worker.
    if holder and holder != node.identity.node and not is_worker(holder):
        return await _stop_there(node, holder, task_id, by)
    node.stop(task_id)
    await node.wait_settled(task_id, STOP_MS)
    state = ledger_state(node.ledger, task_id)
    if state in ("executed", "dead"):
        raise too_late(state, task_id, "cancel")
    return state


def _state_by_stop(node: NodeApi, task_id: TaskId, error: ApiError) -> str:
    """Raises ``error``, unless the ledger has taken a stop of the task. Its holder acts on that at once, so the
    task may have ended already: before this answer, or before the request was passed on or repeated."""
    state = error.details.get("state")
    ((_, by),) = node.ledger.stops(ids_of([acting_for(node.ledger, task_id)]))
    if state in ("running", "cancelled") or (state == "suspect" and by is not None):
        return str(state)
    raise error


async def _stop_there(node: NodeApi, holder: str, task_id: TaskId, by: str) -> str:
    path = f"/v1/tasks/{id_text(task_id)}/cancel"
    body = {"by": by, "running": True}
    try:
        answer = await node.ask_peer(holder, "POST", path, body, timeout_ms=STOP_MS + PROPOSE_MS)
    except PeerUnreachable as error:
        raise ApiError(
            504,
            f"it will not run again, but may not be stopped yet; ask again, it is safe: {error}",
            unknown=True,
        ) from error
    if answer.status == 409 and answer.body.get("state") == "suspect":
        return "suspect"  # it was still running when the ledger took our stop
    if answer.status != 200:
        details = dict(answer.body)
        raise ApiError(answer.status, details.pop("error", "refused"), details.pop("field", None), **details)
    return str(answer.body["state"])


def refusal(node: LedgerAndLog, task_id: TaskId, outcome: Outcome, verb: str) -> ApiError:
    """Returns the error that says why the ledger, which answered ``outcome``,
    does not let the task be cancelled or rescheduled."""
    if outcome is Outcome.UNALLOCATED:
        return ApiError(404, f"no task {id_text(task_id)} is known", "id")
    if outcome in (Outcome.DEAD, Outcome.EXECUTED, Outcome.CANCELLED):
        return too_late(outcome.name.lower(), task_id, verb)
    state = ledger_state(node.ledger, task_id)
    if outcome is Outcome.MERGED:
        lead = id_text(acting_for(node.ledger, task_id))
        why = f"cannot {verb}: it was merged into task {lead}, which runs in its place"
        return ApiError(409, why, outcome=MERGED, state=state, id=id_text(task_id))
    # The task was running when the ledger answered. It may have been given back since.
    return too_late(state if state in _TOO_LATE else "running", task_id, verb)


def too_late(state: str, task_id: TaskId, verb: str) -> ApiError:
    """The error for a task that is running, in doubt, or ended."""
    return ApiError(
        409, f"too late to {verb}: {_TOO_LATE[state]}", outcome="too late", state=state, id=id_text(task_id)
    )
