"""Dismisses late effects: a person has looked whether these tasks took effect twice."""

from __future__ import annotations

from collections.abc import Sequence

from oncekeeper.dedup.ids import TaskId, ids_of
from oncekeeper.dedup.overruled import OVERRULED_SINCE
from oncekeeper.node.api import LedgerAndLog
from oncekeeper.node.operations.proposals import PROPOSE_MS, outcomes_of, propose_one
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.commands import Dismiss


async def dismiss(node: LedgerAndLog, task_ids: Sequence[TaskId], by: str, reason: str) -> list[TaskId]:
    """Returns those of the tasks that have no late effect. Raises ApiError as ``propose_one`` does."""
    await node.barrier(PROPOSE_MS)
    if node.ledger.version < OVERRULED_SINCE:
        return list(task_ids)
    command = Dismiss(ids_of(task_ids), by, reason)
    answer = await propose_one(node, command, "the dismissal")
    return [each for each, outcome in outcomes_of(command.ids, answer) if outcome is not Outcome.SETTLED]
