"""Takes what programs say of the tasks that they have fetched: how these ended, or that they need more time."""

from __future__ import annotations

from oncekeeper.dedup.ids import TaskId, ids_of
from oncekeeper.dedup.pasts import PASTS_SINCE
from oncekeeper.log.generation import Generation
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.node.api import NodeApi
from oncekeeper.node.operations.proposals import propose_all, propose_one, spans_of
from oncekeeper.node.operations.rule import rule
from oncekeeper.node.pools.pulled import PULLED, PulledEnd
from oncekeeper.node.views.search.suspects import messages_of
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.commands import Extend, Result, Settle, Settlement, Verdict

_VERDICTS = {"done": Verdict.EXECUTED, "failed": Verdict.NOT_EXECUTED, "refused": Verdict.NOT_EXECUTED}


async def take_answers(node: NodeApi, answers: list[PulledEnd]) -> list[tuple[TaskId, str]]:
    """Returns the tasks whose answers came late, and what became of each."""
    late = node.pulled.answer(answers)
    if not late:
        return []
    await node.until_handlers_are_known()  # the log tells of a recovery only at its end
    record = await node.with_log(lambda log: log.generation()) or Generation()
    messages = await _messages(node, [each.task for each in late])
    names = {task: message.handler for task, message in messages.items()}
    pulled = {name: info for name, info in node.handlers.items() if info.kind == PULLED}
    # No program may decide about tasks that the nodes run themselves.
    outcomes = {task: f"{name} has no kind='pulled'" for task, name in names.items() if name not in pulled}
    resolutions: dict[tuple[str, bool], dict[TaskId, int]] = {}
    for each in late:
        if each.task not in outcomes and _is_decisive(each, messages.get(each.task), record):
            # If the handler has a check, "failed" may be the answer of the check. That must not use up a retry.
            is_of_run = each.task in names and pulled[names[each.task]].on_doubt != "check"
            resolutions.setdefault((each.ended, is_of_run and each.ended == "failed"), {})[each.task] = (
                each.fence
            )
    for (ended, failed), fences in sorted(resolutions.items()):
        reason = f"the program that fetched it says: {ended}"
        await _end_graces(node, fences)
        outcomes |= await rule(
            node, fences, _VERDICTS[ended], "answer", reason, gave_up=ended == "refused", failed=failed
        )
    return [(each.task, outcomes.get(each.task, "too late")) for each in late]


def _is_decisive(end: PulledEnd, message: TaskBatch | None, record: Generation) -> bool:
    """Whether a late answer can end a doubt.

    After a recovery, a program may repeat the failure of an attempt that the ledger has forgotten, and whose retry
    has run. A fence is the index of an entry, so the recovery's own doubts have the fences up to its last entry.
    But any later attempt of a task from before the recovery may have got a forgotten fence, too."""
    is_older = message is not None and message.submitted_ms < record.recovered_ms
    may_be_outdated = is_older or end.fence <= record.recovery_entries[1]
    return end.ended == "done" or (end.ended in _VERDICTS and not may_be_outdated)


async def _end_graces(node: NodeApi, fences: dict[TaskId, int]) -> None:
    """Puts those of the tasks in doubt that an absent node has given out. They have ended, so a resolution
    follows."""
    held: dict[int, list[Settlement]] = {}
    for task_id, fence in fences.items():
        if (now := node.ledger.describe(task_id)).state == "claimed" and now.session in node.ledger.absent:
            held.setdefault(now.session, []).append(Settlement(fence, ids_of([task_id]), Result.DOUBT))
    if held:
        await propose_all(
            node, [Settle(session, tuple(some)) for session, some in held.items()], "the answer"
        )


async def _messages(node: NodeApi, tasks: list[TaskId]) -> dict[TaskId, TaskBatch]:
    """Returns the messages that the log has of these tasks."""
    found = await node.with_log(lambda log: messages_of(log, tasks))
    return {task_id: batch for task_id, (batch, _) in found.items() if batch is not None}


async def extend(node: NodeApi, task_id: TaskId, fence: int, ttr_ms: int) -> bool:
    """Gives a task ``ttr_ms`` from now. Returns False if its time was over already."""
    if not node.pulled.extend(fence, task_id, ttr_ms):
        return False
    if node.ledger.version < PASTS_SINCE or node.ledger.describe(task_id).state != "claimed":
        return True  # a check has no claim, and may be asked twice at once
    # The time must hold also if this node dies.
    answer = await propose_one(node, Extend(fence, ids_of([task_id]), ttr_ms), "the extension")
    return spans_of(answer)[0].outcome is Outcome.SETTLED
