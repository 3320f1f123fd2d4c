"""Notes in a history what today's code says of a step: its undo, or the debt that it pays."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import msgspec

from oncekeeper.handlers import Handler
from oncekeeper.runs import entries as e
from oncekeeper.runs.concerns import Concern
from oncekeeper.runs.draft import Draft
from oncekeeper.runs.history import RunHistory
from oncekeeper.runs.loose_ends import named
from oncekeeper.runs.run_step import DebtKey, RunStep


def note_undo(history: RunHistory, step: RunStep, handler: Handler, add: Callable[[e.Entry], None]) -> None:
    called = step.called
    body = bytes(step.called.body)
    if called.done_by:
        return
    if handler.is_an_undo and step.repays is None:
        if debt := debt_of(history, handler, body, called.serial, step.position):
            add(e.Repays(called.serial, debt))
        elif step.offer is None and (history.parent is not None or _has_earlier_child(history, step)):
            arguments = msgspec.Raw(e.encode(handler.signature.fields_in(body)))
            add(e.MayRepayParent(called.serial, handler.name, arguments))
    undo = handler.undo
    if undo is not None and called.kind != "submit" and step.undo is None and step.repays is None:
        parameters = handler.undo_parameters
        arguments = msgspec.Raw(parameters.body(body))
        declared = e.Undo(called.handler, undo.name, undo.queue, arguments, undo.per, parameters.result)
        add(e.Undoable(called.serial, declared))


def _has_earlier_child(history: RunHistory, step: RunStep) -> bool:
    """Whether a child is open that was started before this step."""
    return any(
        each.called.kind == "child" and serial < step.called.serial
        for serial, each in history.pending.items()
    )


def note_added_undos(draft: Draft, handlers: Mapping[str, Handler]) -> bool:
    """For a run whose function is over: a deploy may have added undos since that was last called.
    Returns False if the page is full first."""
    history = draft.history
    steps = [(step, handlers.get(step.called.handler)) for step in history.steps.values() if step.position]
    added = [
        step
        for step, handler in steps
        if handler and handler.undo and step.undo is None and may_need_undo(history, step)
    ]
    if not added:
        return True
    if any(step.called.kind == "child" and step.is_clean_up for step, _ in steps):
        why = "these steps have got an undo too late, and a child that cleans up may have called it"
        draft.flag(Concern.NOT_UNDONE, f"{why}: {named(added)}")
        return True
    for step, handler in steps:
        if handler is not None and not draft.is_full:
            note_undo(history, step, handler, draft.add)
    return not draft.is_full


def may_need_undo(history: RunHistory, step: RunStep) -> bool:
    is_open = step.called.kind == "step" and step.repays is None and not history.debts.is_final(step)
    return is_open and (step.took_effect or step.may_have_run)


def debt_of(
    history: RunHistory, handler: Handler, body: bytes, serial: int, position: int = 0
) -> DebtKey | None:
    """Returns the debt that this step pays, because the function itself calls an undo. ``position``: that of the
    step, if it is recorded already."""
    for key in history.debts.newest_first():
        payer = history.steps.get(history.debts.payers.get(key, 0))
        if key[0] > serial or (payer is not None and not payer.has_failed):
            continue
        debtor = history.steps.get(key[0])
        if debtor is not None and debtor.called.kind == "child" and 0 < position <= debtor.ended_position:
            continue  # that child was still open, and may have taken its step after this call
        undo = history.debts.complete(key) if history.debts.owed[key].handler == handler.name else None
        if undo is not None and handler.signature.are_equal(bytes(undo.body), body):
            return key
    return None


def done_before(history: RunHistory, handler: Handler, body: bytes) -> str:
    """Returns the name of the DoneUndo that this call would repeat; "" if there is none."""
    if not handler.is_an_undo or debt_of(history, handler, body, history.serial):
        return ""
    for done in history.debts.paid():
        is_known = done.handler == handler.name and not done.is_forgotten
        if is_known and handler.signature.are_equal(bytes(done.body), body):
            return done.name
    return ""


def may_repeat_forgotten(history: RunHistory, handler: Handler, body: bytes) -> bool:
    """Whether the history cannot tell if this call would repeat an undo."""
    if not (handler.is_an_undo and history.debts.has_forgotten(handler.name)):
        return False
    return not (debt_of(history, handler, body, history.serial) or done_before(history, handler, body))
