"""Takes a person's word for a step's lost result, or for an undo that the person has done by hand."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice

import msgspec

from oncekeeper.dedup.ids import TaskId, id_text, ids_of
from oncekeeper.errors import LogUnusable
from oncekeeper.log.locating import locate_one
from oncekeeper.node.api import ApiError, LedgerAndLog
from oncekeeper.node.operations.proposals import PROPOSE_MS
from oncekeeper.node.views.runs.loading import find_history
from oncekeeper.node.views.task.texts import read_id
from oncekeeper.runs import entries as e
from oncekeeper.runs.draft import Draft
from oncekeeper.runs.history import RunHistory
from oncekeeper.runs.names import run_of_step, serial_of_step
from oncekeeper.runs.step_records import supplied_record
from oncekeeper.runs.supplied import awaited_step, described, must_be_named, supply_command

WARNED_MAX = 10
"""For how many tasks of one resolution a node reads the history of their run."""


def supply_result(
    draft: Draft, result: msgspec.Raw, task: str | None, children: Sequence[RunHistory], by: str
) -> str:
    """Returns a note that names what has got the result. ``task``: the id that the person has given.
    ``children``: those that wait for a person. Raises ApiError."""
    history = draft.history
    if (step := awaited_step(history)) is None:
        why = "result: the run has not stopped for a step's result"
        hints = [f". Give it to its child: run {each.run}" for each in children if awaited_step(each)]
        raise ApiError(409, "".join([why, *hints[:1]]), "result")
    waits = f"It waits for {described(step)}. To see the command for that: oncekeeper why {history.run}"
    if task is None and must_be_named(step):
        raise ApiError(
            409, f"step: is needed, so that the result counts only for what you have seen. {waits}", "step"
        )
    if task is not None and read_id(task, "step") != history.id_of(step):
        raise ApiError(409, f"step: the run does not wait for a result of task {task}. {waits}", "step")
    note = f"{described(step)} {'is marked as done by hand' if step.has_failed else 'has got that result'}"
    draft.resume(by=by)
    draft.add(e.Finished(step.called.serial, e.Conclusion("succeeded", result), is_supplied=True))
    return note


async def supply_before_resolving(node: LedgerAndLog, task_id: TaskId, fence: int, result: bytes) -> None:
    """Stores the result of a step in doubt. Call it before the resolution, because the run goes on right after
    that. The run takes it only if the step's worker has stored none. Raises ApiError, and the log's errors."""
    await node.barrier(PROPOSE_MS)
    now = node.ledger.describe(task_id)
    if (now.state, now.fence) != ("suspect", fence):
        return  # the ledger will refuse the resolution
    message = (await node.with_log(partial(locate_one, task_id))).message
    if message is None or not (message.keys and run_of_step(message.keys[0])):
        raise ApiError(
            400, f"result: is only for a step of a workflow, and task {id_text(task_id)} is none", "result"
        )
    await node.with_log(lambda log: log.keep_results([supplied_record(task_id, message.handler, result)]))


async def missing_results(node: LedgerAndLog, ids: Iterable[TaskId]) -> dict[TaskId, str]:
    """Returns a warning for each of these tasks whose run would lack its result, if it counted as executed."""
    warnings: dict[TaskId, str] = {}
    with suppress(LogUnusable):  # the run tells a person when it stops
        for task_id in islice((each for each in ids if isinstance(each, bytes)), WARNED_MAX):
            if warning := await _missing_result(node, task_id):
                warnings[task_id] = warning
    return warnings


async def _missing_result(node: LedgerAndLog, task_id: TaskId) -> str:
    message = (await node.with_log(partial(locate_one, task_id, scan=False))).message
    key = message.keys[0] if message is not None and message.keys else ""
    history = await find_history(node, run_of_step(key)) if run_of_step(key) else None
    step = history.pending.get(serial_of_step(key)) if history is not None else None
    if history is None or step is None or step.called.returns_nothing:
        return ""
    if await node.with_log(lambda log: log.kept_results(ids_of([task_id]))):
        return ""
    return f"run {history.run} stops if it needs this step's result. Then: {supply_command(history, step)}"
