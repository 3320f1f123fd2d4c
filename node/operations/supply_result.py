"""Takes a person's word for a step's lost result, or for an undo that the person has done by hand."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Protocol

import msgspec

from oncekeeper.dedup.ids import TaskId, id_text, ids_of
from oncekeeper.errors import LogUnusable
from oncekeeper.log.locating import locate_one
from oncekeeper.log.port import TaskResult
from oncekeeper.node.api import ApiError, LedgerAndLog
from oncekeeper.node.operations.proposals import PROPOSE_MS, piecewise
from oncekeeper.node.operations.rule import BEHIND_OUTBOX, is_open
from oncekeeper.node.views.runs.loading import find_history
from oncekeeper.node.views.task.texts import read_id
from oncekeeper.runs import entries as e
from oncekeeper.runs.draft import Draft
from oncekeeper.runs.history import RunHistory
from oncekeeper.runs.names import run_in, run_of_step, serial_of_step
from oncekeeper.runs.step_records import supplied_record, withdrawals
from oncekeeper.runs.supplied import awaited_step, described, must_be_named, supply_command

WARNED_MAX = 10
"""For how many tasks of one resolution a node reads the history of their run."""


class ResolvingNode(LedgerAndLog, Protocol):
    async def result_refusal(self, handler: str, queue: str, result: bytes) -> str: ...


async def check_result(node: ResolvingNode, history: RunHistory, result: bytes, task: str | None) -> None:
    """Raises ApiError 400 if the result is for the step that the run waits for, and does not fit its type. A failed
    undo takes null, whatever it returns."""
    step = awaited_step(history)
    if step is None or step.has_failed:
        return
    if task is None or read_id(task, "step") == history.id_of(step):
        await _check_type(node, step.called.handler, step.called.queue, result)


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


async def rule_with_result(
    node: ResolvingNode,
    fences: Mapping[TaskId, int],
    result: bytes | None,
    resolve: Callable[[], Awaitable[dict[TaskId, str]]],
) -> dict[TaskId, str]:
    """Calls ``resolve``, which resolves these tasks as executed. Their runs get only the result that comes with
    this resolution, and only if the step's worker has stored none. With a ``result``, there is one task.

    The result is stored first, because the run goes on right after the resolution. Raises ApiError, and the log's
    errors."""
    if result is None:
        await _withdraw(node, fences, only_open=True)  # an earlier request may have failed halfway
        return await resolve()
    ((task_id, fence),) = fences.items()
    await node.barrier(PROPOSE_MS)
    if not is_open(node, task_id, fence):
        return await resolve()  # the ledger refuses it
    await _store(node, task_id, result)
    outcomes = await resolve()
    if outcomes[task_id] == BEHIND_OUTBOX:  # another request may be about to succeed with this result
        return outcomes
    if node.ledger.describe(task_id).state != "executed":  # another resolution was first
        await _withdraw(node, fences, only_open=False)
    return outcomes


async def _store(node: ResolvingNode, task_id: TaskId, result: bytes) -> None:
    message = (await node.with_log(partial(locate_one, task_id))).message
    key = message.keys[0] if message is not None and message.keys else ""
    if message is None or not run_of_step(key):
        why = f"result: is only for a step of a workflow, and task {id_text(task_id)} is none"
        if message is not None and (run := run_in("", message.submitted_by)):
            why += f": run {run} has submitted it with a key or submit_now, and does not ask for its result"
        raise ApiError(400, f"{why}. Resolve it without a result", "result")
    await _check_type(node, message.handler, message.queue, result)
    await node.with_log(lambda log: log.keep_results([supplied_record(task_id, message.handler, result)]))


async def _check_type(node: ResolvingNode, handler: str, queue: str, result: bytes) -> None:
    if refusal := await node.result_refusal(handler, queue, result):
        raise ApiError(400, f"result: does not fit the type that {handler} returns: {refusal}", "result")


async def _withdraw(node: LedgerAndLog, fences: Mapping[TaskId, int], only_open: bool) -> None:
    """Takes back the supplied results of these tasks. ``only_open``: unless their doubt is over."""
    found: dict[TaskId, TaskResult] = {}
    keyed = [each for each in fences if isinstance(each, bytes)]
    await piecewise(node, keyed, lambda log, some: found.update(withdrawals(some, log)))
    if found and only_open:
        await node.barrier(PROPOSE_MS)
    if records := [
        each for step, each in found.items() if not only_open or is_open(node, step, fences[step])
    ]:
        await node.with_log(lambda log: log.keep_results(records))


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
    stops = f"run {history.run} stops when it waits for this step's result, even if its code discards that"
    return f"{stops}. Then: {supply_command(history, step)}"
