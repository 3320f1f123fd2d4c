"""Resolves tasks in doubt: a person says whether they took effect. The ledger's command is ``Rule``.

A resolution names the fence of the lost claim that the person looked at. The task may have been resolved by
somebody else since, have run again, and be in doubt again. What was true of the first claim says nothing of the
second one, so the ledger refuses a resolution whose fence is not the present one. That also makes it safe to ask
again, through any node, when no answer came.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

from oncekeeper.dedup.ids import TaskId, id_text, ids_of
from oncekeeper.dedup.pasts import PASTS_SINCE
from oncekeeper.errors import LogUnusable
from oncekeeper.letters import ON_RULED
from oncekeeper.log.delay_port import has_order
from oncekeeper.log.port import TaskLog, UnknownAppend, Unsent
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.times import wall_ms
from oncekeeper.node.api import ApiError, LedgerAndLog
from oncekeeper.node.operations.notices import are_wanted, tell_of_rulings
from oncekeeper.node.operations.outbox_passing import OutboxLooker, has_outbox_passed
from oncekeeper.node.operations.proposals import PROPOSE_MS, outcomes_of, piecewise, propose_all
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.commands import Rule, Verdict
from oncekeeper.submits.owned_records import mark_of, noted, submitted_at
from oncekeeper.worker.messages import HandlerInfo

RULED = "ruled"
LOST_AGAIN = "lost again"
NO_SUSPECT = "no suspect"
BEHIND_OUTBOX = (
    "behind the outbox: its handler has submitted ordered tasks, and earlier ones may still be in the outbox. Ask "
    "again when a worker has moved those rows. If they stay, `oncekeeper logs` says why"
)
OUTBOX_S = 6.0
"""How long a resolution waits for the rows of the outbox to be moved. A client gives up after ten seconds."""
_NO_FENCE = 2**63 - 1  # no claim has it. 0 would mean any fence
_OUTCOMES = {
    Outcome.SETTLED: RULED,
    Outcome.FENCED: LOST_AGAIN,
    Outcome.EXECUTED: "executed already",
    Outcome.HELD: "running",
    Outcome.CANCELLED: "cancelled",
    Outcome.DEAD: "dead",
    Outcome.MERGED: NO_SUSPECT,
    Outcome.UNALLOCATED: "unknown",
}


def rulings(
    fences: Mapping[TaskId, int],
    verdict: Verdict,
    by: str,
    reason: str,
    gave_up: bool = False,
    failed: bool = False,
) -> tuple[Rule, ...]:
    """The commands that ``rule`` proposes, one for each fence."""
    by_fence: dict[int, list[TaskId]] = {}
    for task_id, fence in fences.items():
        by_fence.setdefault(fence, []).append(task_id)
    return tuple(
        Rule(ids_of(ids), verdict, by, reason, fence, gave_up=gave_up, failed=failed)
        for fence, ids in by_fence.items()
    )


async def first_fences(node: LedgerAndLog, ids: Sequence[TaskId]) -> dict[TaskId, int]:
    """Returns the fences for a resolution that names none.

    Raises ApiError 400 for a task that was in doubt before, because the person may have looked at that claim.
    """
    await node.barrier(PROPOSE_MS)
    fences = {}
    for task_id in ids:
        now = node.ledger.describe(task_id)
        ((_, past),) = node.ledger.pasts(ids_of([task_id]))
        counts_losses = node.ledger.version >= PASTS_SINCE
        lost = past.lost or past.failed if counts_losses else now.attempt - 1
        if now.state == "suspect" and lost:
            wrong = f"fences: is needed, because task {id_text(task_id)} may have been in doubt before"
            raise ApiError(400, f"{wrong}; /v1/suspects shows its fence", "fences")
        # A claim that still runs may be lost in a moment, and nobody has looked at it.
        fences[task_id] = now.fence if now.state in ("suspect", "waiting") and now.fence else _NO_FENCE
    return fences


async def rule(
    node: LedgerAndLog,
    fences: Mapping[TaskId, int],
    verdict: Verdict,
    by: str,
    reason: str = "",
    timeout_ms: int = PROPOSE_MS,
    now_ms: int = 0,
    gave_up: bool = False,
    failed: bool = False,
    handlers: Mapping[str, HandlerInfo] | None = None,
    look_at_outbox: OutboxLooker | None = None,
) -> dict[TaskId, str]:
    """Returns for each task "ruled", or why the resolution was not taken. ``now_ms``: for tests with their own
    clock.

    If a task took effect, what its handler had submitted is stored, too.

    ``fences``: for each task the fence that the list of tasks in doubt showed. ``failed`` and ``gave_up``: as in
    ``Rule``. ``handlers``: those of the application, which may want to be told of a person's resolution. With
    ``look_at_outbox``, a task is left in doubt if those submits could overtake rows of the outbox. Raises ApiError
    as ``propose_all`` does.
    """
    asked = list(fences)
    outcomes: dict[TaskId, str] = {}
    if verdict is Verdict.EXECUTED:
        # Store the submitted tasks before the resolution. If we crashed after the resolution, nobody would store
        # them.
        behind = await _store_noted(node, fences, timeout_ms, now_ms or wall_ms(), look_at_outbox)
        outcomes = dict.fromkeys(behind, BEHIND_OUTBOX)
        fences = {task_id: fence for task_id, fence in fences.items() if task_id not in outcomes}
        if handlers and are_wanted(handlers, ON_RULED):
            await node.barrier(timeout_ms)
            open_ones = [task_id for task_id, fence in fences.items() if is_open(node, task_id, fence)]
            try:
                await piecewise(
                    node, open_ones, partial(tell_of_rulings, handlers, by, now_ms or wall_ms(), fences)
                )
            except (Unsent, UnknownAppend, LogUnusable) as error:
                raise ApiError(
                    503, f"nothing was resolved, because the application cannot be told: {error}"
                ) from error
    commands = rulings(fences, verdict, by, reason, gave_up, failed)
    answers = await propose_all(node, commands, "the resolution", timeout_ms) if commands else ()
    for command, answer in zip(commands, answers, strict=True):
        for task_id, outcome in outcomes_of(command.ids, answer):
            outcomes[task_id] = _OUTCOMES.get(outcome) or _not_open(node, task_id, command)
    return {task_id: outcomes[task_id] for task_id in asked}


async def _store_noted(
    node: LedgerAndLog, fences: Mapping[TaskId, int], timeout_ms: int, now_ms: int, look: OutboxLooker | None
) -> set[TaskId]:
    """Stores what the handlers of these tasks had submitted before their workers died. Returns the tasks whose
    submits must still wait for the outbox."""
    submitted: dict[TaskId, list[TaskBatch]] = {}
    await piecewise(node, list(fences), lambda log, some: submitted.update(_noted(log, some, fences)))
    if not submitted:
        return set()
    # A handler may have inserted earlier tasks of the same values into the outbox.
    behind = {task_id for task_id, batches in submitted.items() if any(map(has_order, batches))}
    if behind and (look is None or await has_outbox_passed(look, OUTBOX_S)):
        behind.clear()
    # Store them only if the ledger will accept the resolution. If the task may run again, its next attempt would
    # find the mark that we store, and count as executed without having run.
    await node.barrier(timeout_ms)
    open_ones = {
        task_id: batches for task_id, batches in submitted.items() if is_open(node, task_id, fences[task_id])
    }

    def store(log: TaskLog) -> None:
        for task_id, batches in open_ones.items():
            if task_id not in behind:
                log.append_once(submitted_at(batches, now_ms), mark_of(task_id, batches[0].handler))

    await node.with_log(store)
    return behind & open_ones.keys()


def _noted(
    log: TaskLog, ids: Sequence[TaskId], fences: Mapping[TaskId, int]
) -> dict[TaskId, list[TaskBatch]]:
    if not log.takes_marks():
        return {}
    found = {task_id: noted(log, task_id, fences[task_id]) for task_id in ids}
    return {task_id: batches for task_id, batches in found.items() if batches}


def is_open(node: LedgerAndLog, task_id: TaskId, fence: int) -> bool:
    now = node.ledger.describe(task_id)
    return (now.state, now.fence) == ("suspect", fence)


def _not_open(node: LedgerAndLog, task_id: TaskId, command: Rule) -> str:
    """Returns the outcome for a task that waits to run. If the same resolution has made it wait, the resolution was
    proposed twice, and the first proposal was taken."""
    now = node.ledger.describe(task_id)
    taken = (now.state, now.why, now.fence) == ("waiting", "ruled", command.fence)
    return RULED if taken and command.verdict is Verdict.NOT_EXECUTED else NO_SUSPECT
