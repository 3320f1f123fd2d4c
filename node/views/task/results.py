"""Waits for the end of a task, and finds its result or its error."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from functools import partial

import msgspec

from oncekeeper.dedup.ids import TaskId, id_text, ids_of
from oncekeeper.log.locating import entries_of, locate
from oncekeeper.log.port import TaskLog
from oncekeeper.node.api import ApiError, NodeApi, fresh
from oncekeeper.node.fan_out import MissingAnswer
from oncekeeper.node.history.model import Attempt, Ending, EventKind, RecordedEvent
from oncekeeper.node.views.task.attempts import last_failure
from oncekeeper.node.views.task.current_states import current_statuses
from oncekeeper.node.views.task.histories import history_of_end
from oncekeeper.node.views.task.merged_tasks import acting_for, recorded_lead
from oncekeeper.node.views.task.state import FINAL, PENDING, ShownState, ledger_state, state_in_log
from oncekeeper.raft.ledger.cancel_causes import LEAD_FAILED
from oncekeeper.submits.owned_records import is_note

# The ledger may know that a task is executed a moment before the node that ran it has written its history. So the
# result is asked for again after each of these pauses.
RESULT_PAUSES_MS = (50, 50, 100, 200, 400, 600, 600)


class FoundResult(msgspec.Struct, frozen=True):
    """The result of an executed task, or a note that says why it is not known."""

    known: bool
    body: bytes | None = None  # JSON; None if the handler returned nothing
    note: str = ""
    error: str = ""  # instead of a note: why the worker stored no result, in its words
    unreachable: tuple[str, ...] = ()  # nodes that may know the result and did not answer


async def wait_until_ended(node: NodeApi, task_id: TaskId, wait_ms: int) -> ShownState:
    """Waits up to ``wait_ms`` until the task has ended, and returns its state. Raises ApiError 404 for no task."""
    state = ledger_state(node.ledger, task_id, ShownState.UNKNOWN)
    message = None
    if state in FINAL:
        return state
    if state is ShownState.UNKNOWN:
        if entries := await node.with_log(partial(entries_of, task_id=task_id)):
            message = entries[0].batch
        else:
            await _must_exist(node, task_id)
    if wait_ms:
        await node.wait_settled(task_id, wait_ms)
    else:
        await fresh(node)
    state = (await current_statuses(node, {task_id: message}))[task_id].state
    # An unknown task has ended, and this replica is behind.
    return ShownState.WAITING if state is ShownState.UNKNOWN else state


async def _must_exist(node: NodeApi, task_id: TaskId) -> None:
    """Raises ApiError 404, unless the task is parked, or has moved or ended while the log was searched."""
    found = await node.with_log(partial(locate, ids=[task_id], scan=False))
    await fresh(node)
    if ledger_state(node.ledger, task_id, state_in_log(found[task_id])) is ShownState.UNKNOWN:
        raise ApiError(404, f"no task {id_text(task_id)} is known", "id")


async def is_unserved(node: NodeApi, task_id: TaskId) -> bool:
    """Whether nodes are up and none takes tasks, while this task has neither started nor ended."""

    def seems_so() -> bool:
        if not node.ledger.sessions or node.ledger.served_queues():
            return False
        return ledger_state(node.ledger, task_id) in (*PENDING, ShownState.IN_DOUBT)

    if not seems_so():
        return False
    await fresh(node)
    return seems_so()


async def find_result(node: NodeApi, task_id: TaskId) -> FoundResult:
    """Returns the result of the attempt that finished. Only the node that ran it has stored the result, so all
    nodes are asked."""
    silent: dict[str, MissingAnswer] = {}
    for pause_ms in (*RESULT_PAUSES_MS, 0):
        known, silent = await history_of_end(node, task_id)
        if (lead := recorded_lead("executed", known.events, known.attempts)) is not None:
            return await find_result(node, lead)
        finished = finished_attempt(known.attempts)
        if finished is not None:
            if finished.error and not finished.results:
                return FoundResult(False, error=finished.error)
            return FoundResult(True, finished.results[0] if finished.results else None)
        if silent:
            break  # a silent node may have the result; each try costs its whole timeout, so the caller asks again
        if _settled_by_evidence(known.events) or not pause_ms:
            break  # no node has the result
        await asyncio.sleep(pause_ms / 1000)
    if kept := await node.with_log(partial(_kept_result, task_id=task_id)):
        return FoundResult(True, kept)
    missing = f" (no answer from {', '.join(sorted(silent))})" if silent else ""
    note = f"it is executed, and no result is recorded: it was settled by evidence, or its history is lost{missing}"
    if _settled_by_evidence(known.events):
        note += (
            ". With keep_result=True, a check can supply it: return Found(result), or give result= to "
            "checks.sql or checks.django"
        )
    return FoundResult(False, note=note, unreachable=tuple(sorted(silent)))


def _kept_result(log: TaskLog, task_id: TaskId) -> bytes | None:
    """Returns the result that the log keeps for later tasks."""
    return next((each.text for each in log.kept_results(ids_of([task_id])) if not is_note(each)), None)


def finished_attempt(attempts: Sequence[Attempt]) -> Attempt | None:
    """The attempt that executed the task. None if evidence settled the task and no worker reported."""
    done = [each for each in attempts if each.ending is Ending.DONE]
    # If the session lapsed before the end, the node's report was taken as evidence. Its result is valid.
    done = done or [each for each in attempts if each.ending is Ending.LAPSED and not each.error]
    return done[-1] if done else None


def _settled_by_evidence(events: Iterable[RecordedEvent]) -> bool:
    """Whether the task was resolved as executed, after its node was lost."""
    return any(event.kind is EventKind.RESOLVED and event.what == "executed" for event in events)


async def last_error(node: NodeApi, task_id: TaskId) -> str:
    known, _ = await history_of_end(node, task_id)
    if failure := last_failure(known.attempts):
        return failure.error
    parked = await node.with_log(lambda log: log.find_parked(ids_of([task_id])))
    return parked[0].reason if parked else "no reason is recorded"


async def who_runs(node: NodeApi, task_id: TaskId) -> TaskId:
    """Returns the lead of a merged task, and any other task itself."""
    await fresh(node)
    state = node.ledger.describe(task_id).state
    if state not in ("executed", "cancelled"):
        return acting_for(node.ledger, task_id)
    known, _ = await history_of_end(node, task_id)
    lead = recorded_lead(state, known.events, known.attempts)
    return task_id if lead is None else lead


async def failed_lead(node: NodeApi, task_id: TaskId) -> TaskId | None:
    """Returns the lead of a task that was cancelled because its lead has failed; None for any other task."""
    if not node.ledger.describe(task_id).by.startswith(LEAD_FAILED):
        return None
    known, _ = await history_of_end(node, task_id)
    return recorded_lead("cancelled", known.events, known.attempts)
