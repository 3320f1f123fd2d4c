"""Takes what programs say of the tasks that they have fetched: how these ended, or that they need more time."""

from __future__ import annotations

from oncekeeper.dedup.ids import TaskId, ids_of
from oncekeeper.dedup.pasts import PASTS_SINCE
from oncekeeper.node.api import NodeApi
from oncekeeper.node.operations.proposals import propose_all, propose_one, spans_of
from oncekeeper.node.operations.rule import rule
from oncekeeper.node.pools.pulled import PULLED, PulledEnd
from oncekeeper.node.views.search.suspects import messages_of
from oncekeeper.node.views.task.lookup import recovery_entries
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.commands import Extend, Result, Settle, Settlement, Verdict

_VERDICTS = {"done": Verdict.EXECUTED, "failed": Verdict.NOT_EXECUTED, "refused": Verdict.NOT_EXECUTED}


async def take_answers(node: NodeApi, answers: list[PulledEnd]) -> list[tuple[TaskId, str]]:
    """Returns the tasks whose answers came late, and what became of each."""
    late = node.pulled.answer(answers)
    names = await _handlers_of(node, [each.task for each in late])
    pulled = {name: info for name, info in node.handlers.items() if info.kind == PULLED}
    # No program may decide about tasks that the nodes run themselves.
    outcomes = {task: f"{name} has no kind='pulled'" for task, name in names.items() if name not in pulled}
    resolutions: dict[tuple[str, bool], dict[TaskId, int]] = {}
    for each in await _decisive(node, late):
        if each.task not in outcomes:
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


async def _decisive(node: NodeApi, late: list[PulledEnd]) -> list[PulledEnd]:
    """Returns the late answers that can end a doubt.

    A recovery's doubts stand for all attempts that its ledger has forgotten. A program may repeat the failure of
    one of them, whose retry has run. A fence is the index of an entry, so these doubts have the fences up to the
    recovery's last entry."""
    if not late:
        return []
    _, recovered_until = await node.with_log(recovery_entries)
    return [
        each
        for each in late
        if each.ended == "done" or (each.ended in _VERDICTS and each.fence > recovered_until)
    ]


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


async def _handlers_of(node: NodeApi, tasks: list[TaskId]) -> dict[TaskId, str]:
    """Returns the handler of each task whose message the log has."""
    if not tasks:
        return {}
    found = await node.with_log(lambda log: messages_of(log, tasks))
    return {task_id: batch.handler for task_id, (batch, _) in found.items() if batch is not None}


async def extend(node: NodeApi, task_id: TaskId, fence: int, ttr_ms: int) -> bool:
    """Gives a task ``ttr_ms`` from now. Returns False if its time was over already."""
    if not node.pulled.extend(fence, task_id, ttr_ms):
        return False
    if node.ledger.version < PASTS_SINCE or node.ledger.describe(task_id).state != "claimed":
        return True  # a check has no claim, and may be asked twice at once
    # The time must hold also if this node dies.
    answer = await propose_one(node, Extend(fence, ids_of([task_id]), ttr_ms), "the extension")
    return spans_of(answer)[0].outcome is Outcome.SETTLED
