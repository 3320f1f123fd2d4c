"""Ends failed runs that nobody will retry."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial

from oncekeeper.dedup.ids import TaskId, ids_of
from oncekeeper.errors import InvalidTask
from oncekeeper.log.port import TaskLog
from oncekeeper.message.wire import decode_task
from oncekeeper.node.operations.proposals import AT_ONCE
from oncekeeper.node.operations.run_pages import PageWriter, append_to
from oncekeeper.node.views.runs.loading import find_history
from oncekeeper.runs import entries as e
from oncekeeper.runs.draft import Draft
from oncekeeper.runs.history import RunHistory
from oncekeeper.runs.names import LETTER_KEY, letter_key, run_in
from oncekeeper.runs.undo_notes import may_need_undo
from oncekeeper.worker.messages import HandlerInfo

Handlers = Mapping[str, HandlerInfo]


def give_up(draft: Draft, outcome: e.Conclusion, handlers: Handlers) -> None:
    """Ends a failed run, after its open steps and its undos, also those that a deploy has added since."""
    history = draft.history
    has_undos = history.debts.owed or any(
        (info := handlers.get(step.called.handler)) and info.has_undo and may_need_undo(history, step)
        for step in history.steps.values()
    )
    if history.unwinding is None and (history.pending or has_undos):
        draft.resume()
        draft.add(e.Unwinding(outcome))
    else:
        draft.end(outcome)


async def give_up_failure(node: PageWriter, letter: str, now_ms: int, handlers: Handlers) -> None:
    """Gives a run up if it still has the failure whose dead letter has the key ``letter``."""

    def end(draft: Draft) -> None:
        if (halt := _failure_told_by(letter, draft.history)) is not None:
            outcome = e.Conclusion("failed", e.NULL, halt.error, halt.error_class, is_undone=True)
            if halt.undo:
                draft.end(outcome)
            else:
                give_up(draft, outcome, handlers)

    if (history := await find_history(node, run_in(letter, ""))) is not None:
        await append_to(node, history, now_ms, end)


def _failure_told_by(letter: str, history: RunHistory) -> e.Halted | None:
    halt = history.halt
    is_told = (
        halt and halt.is_failure and letter_key(history.run, history.opened.birth, halt.serial) == letter
    )
    return halt if is_told else None


async def what_closing_does(node: PageWriter, task_id: TaskId) -> str:
    """Returns a sentence if closing this dead letter gives a run up; else ""."""
    for letter in await node.with_log(partial(_letters, [task_id])) if isinstance(task_id, bytes) else ():
        history = await find_history(node, run_in(letter, ""))
        if history is not None and (halt := _failure_told_by(letter, history)) is not None:
            rest = (
                "a new dead letter names what is not undone"
                if halt.undo
                else "undoes the steps that have an undo"
            )
            return f"run {history.run} is given up, and {rest}"
    return ""


async def give_up_closed(node: PageWriter, closed: Sequence[TaskId], now_ms: int, handlers: Handlers) -> None:
    """Gives up the runs whose letters are among these. If this fails, node/leader/run_cleaner.py does it later."""
    keyed = [each for each in closed if isinstance(each, bytes)]
    for at in range(0, len(keyed), AT_ONCE):
        for letter in await node.with_log(partial(_letters, keyed[at : at + AT_ONCE])):
            await give_up_failure(node, letter, now_ms, handlers)


def _letters(task_ids: Sequence[TaskId], log: TaskLog) -> list[str]:
    return [key for key in _keys(task_ids, log) if key.startswith(LETTER_KEY)]


def _keys(task_ids: Sequence[TaskId], log: TaskLog) -> Iterator[str]:
    for parked in log.find_parked(ids_of(task_ids)):
        try:
            yield from decode_task(parked.message).keys
        except InvalidTask:
            continue  # no run has submitted such a task
