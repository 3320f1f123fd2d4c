"""Lets the failed steps of a retried run start again, under the ids that they had. A provider may know a step's id
as its idempotency key.

The run has closed the step's dead letter, so the ledger must reopen it. Several nodes may try that at the same
time, and one of them may be very late. But the step must never start after its run has got its next failure:

    Reopening -> park the message -> Revive -> Reopened

``Reopening`` names the end that is taken back, and the ledger takes back no later one. Only ``Reopened`` submits
the turn that waits for the step's next end.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Protocol

from oncekeeper.dedup.ids import ids_of
from oncekeeper.log.port import ParkedTask, TaskLog
from oncekeeper.message.times import wall_ms
from oncekeeper.message.wire import encode_task
from oncekeeper.node.api import LedgerAndLog, fresh
from oncekeeper.node.operations.ledger_version import await_version
from oncekeeper.node.operations.proposals import PROPOSE_MS, propose_all
from oncekeeper.node.operations.run_pages import PageWriter, append_to, draft_of
from oncekeeper.node.views.task.state import BROUGHT_BACK
from oncekeeper.raft.ledger.commands import Revive
from oncekeeper.raft.ledger.steering import STEERING_SINCE
from oncekeeper.runs import entries as e
from oncekeeper.runs.draft import DAY_MS, Draft
from oncekeeper.runs.history import RunHistory
from oncekeeper.runs.run_step import RunStep

REOPENED_AT_ONCE = 200


class ReopeningNode(LedgerAndLog, PageWriter, Protocol):
    pass


async def reopen_steps(node: ReopeningNode, history: RunHistory, now_ms: int, by: str) -> RunHistory:
    """Returns the history with what it has added. Raises ApiError, and the log's errors."""
    while _closed(history):
        await await_version(node, STEERING_SINCE, "the retry of a step")
        await fresh(node)
        history = await append_to(node, history, now_ms, partial(_begin, node))
        steps = [step for step in _closed(history) if step.reopening is not None]
        if steps:
            await _revive(node, history, steps, now_ms, by)
            history = await append_to(node, history, now_ms, partial(_end, steps))
    return history


def _closed(history: RunHistory) -> list[RunStep]:
    steps = history.pending.values() if history.end is None else ()
    return [step for step in steps if step.is_closed][:REOPENED_AT_ONCE]


def _begin(node: ReopeningNode, draft: Draft) -> None:
    for step in _closed(draft.history):
        if step.reopening is None and step.is_stopped:
            draft.add(e.Reopened(step.called.serial))  # the run gets the old end once more
        elif step.reopening is None:
            standing = node.ledger.describe(draft.history.id_of(step))
            draft.add(e.Reopening(step.called.serial, standing.fence, standing.since_ms))


async def _revive(
    node: ReopeningNode, history: RunHistory, steps: Sequence[RunStep], now_ms: int, by: str
) -> None:
    draft = draft_of(history, now_ms)
    copies = []
    old = []
    commands = []
    closed_ms = node.ledger.settings.closed_retention_ms
    remembered_ms = min(node.ledger.keys_kept_ms or closed_ms, closed_ms)
    recent_ms = now_ms - remembered_ms // 2  # the other half is for a late command
    for step in steps:
        assert step.reopening is not None
        task_id = history.id_of(step)
        fence = step.reopening.fence
        at_ms = step.reopening.at_ms
        copies.append(ParkedTask("dead", task_id, encode_task(draft.task_of(step)), BROUGHT_BACK, wall_ms()))
        # The ledger may forget an old end after ``Reopening``. It still knows any end since a recent retry.
        is_old_end = node.ledger.now_ms - at_ms > closed_ms // 2
        forgotten = not at_ms or (is_old_end and step.at_ms > recent_ms)
        commands.append(Revive(ids_of([task_id]), by, fence, at_ms, forgotten=forgotten, reopens=True))
        if node.ledger.now_ms - at_ms > DAY_MS:
            old.append(copies[-1])
    await node.with_log(partial(_park, copies))
    await propose_all(node, tuple(commands), "the retry", PROPOSE_MS)
    # The leader drops the messages of letters that were closed long ago, and may just have taken ours for one.
    if waiting := [each for each in old if node.ledger.describe(each.id).why == "revived"]:
        later = [ParkedTask("dead", each.id, each.message, BROUGHT_BACK, wall_ms() + 1) for each in waiting]
        await node.with_log(partial(_park, later))


def _park(copies: Sequence[ParkedTask], log: TaskLog) -> None:
    log.park(copies)


def _end(steps: Sequence[RunStep], draft: Draft) -> None:
    for step in steps:
        now = draft.history.pending.get(step.called.serial)
        if now is not None and now.is_closed and now.tries == step.tries and draft.history.end is None:
            draft.add(e.Reopened(step.called.serial))
