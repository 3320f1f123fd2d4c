"""Cancels and retries runs of workflows.

A cancel and a retry are entries that the node appends to the run's history itself. So they need no worker, and no
decision of the function can come between the answer and the entry. Asking again is safe, and submits again what a
crash may have left out.
"""

from __future__ import annotations

import asyncio
import copy
import os
from collections.abc import Callable, Collection, Mapping
from functools import partial
from itertools import takewhile
from typing import Protocol

import msgspec
from attrs import define

from oncekeeper.dedup.ids import KEY_BYTES, Ids, TaskId, id_text, parse_id
from oncekeeper.dedup.value_rules import parse_rule
from oncekeeper.log.port import Appended, TaskLog
from oncekeeper.log.run_port import PageWrite, runs_of
from oncekeeper.node.api import ApiError, LedgerAndLog, Unavailable, fresh
from oncekeeper.node.operations.cancel_and_retry import cancel_all
from oncekeeper.node.views.runs.loading import LogAtHand, find_history, history_of, no_run, read_on
from oncekeeper.node.views.task.current_states import current_statuses
from oncekeeper.node.views.task.state import ShownState, ledger_state
from oncekeeper.runs import entries as e
from oncekeeper.runs import events
from oncekeeper.runs.draft import Draft
from oncekeeper.runs.history import RunHistory, RunStep
from oncekeeper.worker.messages import HandlerInfo

CANCELLED_AT_ONCE = 1_000
BEGIN_TRIES, BEGIN_PAUSE_S = 30, 0.1


class PageWriter(LogAtHand, Protocol):
    def wake(self, partitions: Collection[int]) -> None: ...


class RunsNode(LedgerAndLog, PageWriter, Protocol):
    @property
    def handlers(self) -> Mapping[str, HandlerInfo]: ...


@define(eq=False)
class RunSteering:
    """All methods raise ApiError, and the log's errors."""

    _node: RunsNode
    _now_ms: int
    _by: str

    async def cancel(self, run: str, force: bool) -> e.RunState:
        """Cancels a run, and then its steps and its children."""
        state, children = await self._cancel_one(run, force, is_asked_for=True)
        while children:
            children += (await self._cancel_one(children.pop(), force, is_asked_for=False))[1]
        return state

    async def _cancel_one(self, run: str, force: bool, is_asked_for: bool) -> tuple[e.RunState, list[str]]:
        """Returns the run's state, and its children that have begun."""

        def cancel(draft: Draft) -> None:
            history = draft.history
            if history.end is not None and history.state != "cancelled" and is_asked_for:
                raise ApiError(409, f"too late to cancel: the run has {history.state}", state=history.state)
            if history.end is not None:
                draft.repair(with_steps=True)
            elif force or history.state in ("pending", "failed"):
                if is_asked_for:
                    _refuse_failed_child(history, "cancel")
                draft.end(e.Conclusion("cancelled", error=f"it was cancelled by {self._by}"))
            elif history.cancel is None:
                draft.add(e.CancelAsked(self._by))
            else:
                draft.tell(events.WakeUp())

        node = self._node
        if (history := await self._unless_cancelled_before(run, is_asked_for)) is None:
            return "cancelled", []
        history = await append_to(node, history, self._now_ms, cancel)
        steps: dict[TaskId, RunStep] = {history.id_of(step): step for step in _steps_to_cancel(history)}
        ids = [*steps]
        refused: set[TaskId] = set()
        for at in range(0, len(ids), CANCELLED_AT_ONCE):
            refused.update(
                await cancel_all(node, ids[at : at + CANCELLED_AT_ONCE], self._by, handlers=node.handlers)
            )
        begun = (each for each, step in steps.items() if step.called.kind == "child" and each in refused)
        return history.state, [id_text(each) for each in begun if ledger_state(node.ledger, each) != "dead"]

    async def _unless_cancelled_before(self, run: str, must_exist: bool) -> RunHistory | None:
        """Cancels the task that would begin the run. Returns the history, if there is one."""
        node, task_id = self._node, parse_id(run)
        for _ in range(BEGIN_TRIES):
            if (history := await find_history(node, run)) is not None and history.state != "pending":
                return history
            await fresh(node)
            state = (await current_statuses(node, {task_id: None}, scan=True))[task_id].state
            if state in (ShownState.UNKNOWN, ShownState.DEAD, ShownState.EXECUTED):
                if (history := await find_history(node, run)) is None and must_exist:
                    raise no_run(run)
                return history
            if state is ShownState.CANCELLED or not await cancel_all(
                node, [task_id], self._by, handlers=node.handlers
            ):
                return await find_history(node, run)
            await asyncio.sleep(BEGIN_PAUSE_S)
        raise Unavailable("the run is just beginning, or the worker that began it is lost: ask again")

    async def retry(self, run: str, result: msgspec.Raw | None) -> e.RunState:
        def retry(draft: Draft) -> None:
            history, halt = draft.history, draft.history.halt
            if history.end is not None:
                raise ApiError(
                    409, f"nothing to retry: the run is over, and has {history.state}", state=history.state
                )
            if result is not None:
                if halt is None or not halt.needs:
                    raise ApiError(409, "result: the run has not stopped for a step's result", "result")
                draft.resume(by=self._by)
                draft.add(e.Finished(halt.needs, e.Conclusion("succeeded", result), is_supplied=True))
            elif halt is not None and halt.needs:
                raise ApiError(409, f"result: is needed, because {halt.error}", "result")
            elif halt is None or not halt.is_failure:
                draft.tell(events.WakeUp(repairs=halt is None))
            else:
                _refuse_failed_child(history, "retry")
                draft.resume(is_retry=True, by=self._by)

        return (await append_to(self._node, await history_of(self._node, run), self._now_ms, retry)).state


def _refuse_failed_child(history: RunHistory, verb: str) -> None:
    if (
        history.state == "failed"
        and history.began is not None
        and (parent := history.began.parent) is not None
    ):
        why = f"it is a step of run {parent.run}, which has got its failure: {verb} that run"
        raise ApiError(409, f"cannot {verb}: {why}", state=history.state)


def _steps_to_cancel(history: RunHistory) -> list[RunStep]:
    """The steps that a function starts after its cancellation undo earlier ones, and must run. A step that
    can be merged with other tasks may stand for these."""
    steps = [step for step in history.pending.values() if step.called.kind != "submit" and not _merges(step)]
    if history.end is not None:
        return steps
    entries = [entry for _, entry in history.timeline]
    before = [*takewhile(lambda entry: not isinstance(entry, e.CancelAsked), entries)]
    serials = {entry.serial for entry in before if isinstance(entry, e.Called) and not entry.is_undo}
    return [step for step in steps if step.called.serial in serials] if len(before) < len(entries) else []


def _merges(step: RunStep) -> bool:
    rule = parse_rule(step.called.per)
    return rule is not None and rule.merges


async def append_to(
    node: PageWriter, history: RunHistory, now_ms: int, change: Callable[[Draft], None]
) -> RunHistory:
    """Appends what ``change`` adds, and returns the history with that. If a worker was first, calls it again."""
    while True:
        draft = Draft(_sketch(history), now_ms, lambda: Ids((), (os.urandom(KEY_BYTES),)))
        change(draft)
        if (write := draft.write()) is None:
            return draft.history
        (is_stored,), appended = await node.with_log(partial(_append, write))
        if is_stored:
            node.wake({each.partition for each in appended})
            return draft.history
        history = await read_on(node, history)  # to read all of a busy run again would lose each race


def _sketch(history: RunHistory) -> RunHistory:
    """Returns a copy that a node's entries may change."""
    sketch = copy.copy(history)
    sketch.timeline, sketch.decisions = [*history.timeline], [*history.decisions]
    sketch.steps, sketch.pending = dict(history.steps), dict(history.pending)
    for serial in filter(None, (*history.halt.redo, history.halt.needs)) if history.halt else ():
        sketch.steps[serial] = copy.copy(history.steps[serial])
    return sketch


def _append(write: PageWrite, log: TaskLog) -> tuple[list[bool], list[Appended]]:
    return runs_of(log).append_pages([write])
