"""Closes dead letters that a person does not want to run again.

A closed dead letter counts as cancelled, and no retry revives it. So the ledger alone decides between a close and a
retry, and the parked message is of no use once it has decided:

    Close -> remove from the parked tasks

The message stays parked if the node crashes in between, or if only the parked task has the error. The leader then
removes it after some days, long before the ledger forgets the task (node/leader/task_requeuer.py). Otherwise it
would be taken for a dead letter again.

``Revive`` and ``Cancel`` in one entry cannot replace ``Close``: they would cancel a task that was just retried.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

import msgspec

from oncekeeper.dedup.ids import TaskId, id_text, ids_of
from oncekeeper.encryption.keyring import KeyMissing
from oncekeeper.errors import LogUnusable
from oncekeeper.log.port import TaskLog, UnknownAppend, Unsent
from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import ApiError, LedgerAndLog, NodeApi, Unavailable, fresh
from oncekeeper.node.operations.give_up_runs import give_up_closed
from oncekeeper.node.operations.ledger_version import await_version
from oncekeeper.node.operations.proposals import Refusals, outcomes_of, piecewise, propose_all
from oncekeeper.node.views.task.attempts import attempts_and_silent, last_failure
from oncekeeper.node.views.task.dependencies import forgotten_letters
from oncekeeper.node.views.task.state import ledger_state
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.commands import Close
from oncekeeper.raft.ledger.versions import NEW_COMMANDS
from oncekeeper.text.words import in_state

_log = logging.getLogger("oncekeeper.node")


class ClosedRow(msgspec.Struct, frozen=True):
    """Who has closed a dead letter, when and why."""

    by: str
    at: str | None
    reason: str


async def close_all(node: NodeApi, task_ids: Sequence[TaskId], by: str, reason: str) -> Refusals:
    """Closes the dead letters, and returns why the other tasks were refused. Asking again is safe."""
    refused = await decide(node, task_ids, by, reason)
    closed = [task_id for task_id in task_ids if task_id not in refused]
    attempts, _ = await attempts_and_silent(node, closed)
    recorded = [task_id for task_id, some in attempts.items() if last_failure(some)]
    try:
        await give_up_closed(node, closed, wall_ms(), node.handlers_to_tell)
        await piecewise(node, recorded, _drop)
    except (Unsent, UnknownAppend, LogUnusable, Unavailable, KeyMissing) as error:
        _log.warning("closed dead letters stay parked until the leader removes them: %s", error)
    return refused


async def decide(node: LedgerAndLog, task_ids: Sequence[TaskId], by: str, reason: str) -> Refusals:
    """Does the part of ``close_all`` that changes the ledger."""
    await fresh(node)
    await await_version(node, NEW_COMMANDS[Close], "closing a dead letter")
    forgotten: set[TaskId] = set()

    def find(log: TaskLog, some: Sequence[TaskId]) -> None:
        forgotten.update(forgotten_letters(some, log))

    await piecewise(node, [each for each in task_ids if node.ledger.describe(each).state == "new"], find)
    commands = [
        Close(ids_of(some), by, reason, is_forgotten)
        for is_forgotten in (False, True)
        if (some := [each for each in task_ids if (each in forgotten) == is_forgotten])
    ]
    answers = await propose_all(node, commands, "closing")
    return {
        task_id: _not_dead(node, task_id, outcome)
        for command, answer in zip(commands, answers, strict=True)
        for task_id, outcome in outcomes_of(command.ids, answer)
        if outcome is not Outcome.SETTLED
    }


def _drop(log: TaskLog, task_ids: Sequence[TaskId]) -> None:
    if parked := log.find_parked(ids_of(task_ids)):
        log.drop_parked(parked)


def _not_dead(node: LedgerAndLog, task_id: TaskId, outcome: Outcome) -> ApiError:
    if outcome is Outcome.UNALLOCATED:
        return ApiError(404, f"no task {id_text(task_id)} is known", "id")
    state = ledger_state(node.ledger, task_id)
    if (lead := node.ledger.describe(task_id).into) is not None:
        why = f"it was merged into task {id_text(lead)}, which is {in_state(state)}"
    elif state == "dead":
        why = "it was running when you asked, and has failed since"
    elif node.ledger.describe(task_id).state == "new":
        why = "it is not a dead letter"
    else:
        why = f"it is {in_state(state)}, not a dead letter"
    return ApiError(409, f"nothing to close: {why}", outcome="not dead", state=state, id=id_text(task_id))
