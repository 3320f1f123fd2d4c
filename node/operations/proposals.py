"""What all operations share: they propose commands to the ledger, and work on the log in small steps."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from oncekeeper.dedup.ids import Ids, TaskId
from oncekeeper.log.port import TaskLog
from oncekeeper.node.api import ApiError, LedgerAndLog, OutcomeUnknown
from oncekeeper.raft.ledger.answers import Answer, Answered, Outcome, Rejected, Span
from oncekeeper.raft.ledger.commands import Command

PROPOSE_MS = 5000
AT_ONCE = 50  # tasks to look up in the log at a time

Refusals = dict[TaskId, ApiError]
"""The tasks that a request did not change, and why."""


async def propose_one(
    node: LedgerAndLog, command: Command, what: str, timeout_ms: int = PROPOSE_MS
) -> Answer:
    """Proposes one command to the ledger and returns its answer. Otherwise as ``propose_all``."""
    (answer,) = await propose_all(node, (command,), what, timeout_ms)
    return answer


async def propose_all(
    node: LedgerAndLog, commands: Sequence[Command], what: str, timeout_ms: int = PROPOSE_MS
) -> tuple[Answer, ...]:
    """Proposes commands to the ledger and returns their answers. ``what`` names the change in error messages.

    Raises ApiError: 400 if the ledger rejects a command, 504 if the outcome is unknown (asking again is safe).
    """
    try:
        answers = await node.propose(tuple(commands), timeout_ms)
    except OutcomeUnknown as error:
        raise ApiError(
            504, f"{what} may or may not have happened; ask again, it is safe: {error}", unknown=True
        ) from error
    for answer in answers:
        if isinstance(answer, Rejected):
            raise ApiError(400, answer.reason, answer.reason.partition(":")[0].split(" ")[0] or None)
    return answers


def spans_of(answer: Answer) -> tuple[Span, ...]:
    """The outcome of each task that the command named. Raises ApiError if the ledger gave none."""
    if not isinstance(answer, Answered):
        raise ApiError(503, f"the ledger answered {type(answer).__name__}", unknown=True)
    return answer.spans


def outcomes_of(ids: Ids, answer: Answer) -> Iterator[tuple[TaskId, Outcome]]:
    """Yields the outcome of each task that the command named."""
    ordered = iter(ids)
    for span in spans_of(answer):
        for _ in range(span.count):
            yield next(ordered), span.outcome


async def piecewise(
    node: LedgerAndLog, task_ids: Sequence[TaskId], work: Callable[[TaskLog, Sequence[TaskId]], None]
) -> None:
    """Runs ``work`` in the log's thread for some tasks at a time, because the node's own work waits meanwhile."""
    for at in range(0, len(task_ids), AT_ONCE):
        some = task_ids[at : at + AT_ONCE]
        await node.with_log(lambda log, some=some: work(log, some))  # type: ignore[misc]
