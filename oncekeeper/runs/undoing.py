"""Pays the debts of a run or of a block, one at a time and the newest first (no I/O).

It needs only the history. So no shape of the function can skip an undo, and neither can a deploy.
"""

from __future__ import annotations

from oncekeeper.runs import entries as e
from oncekeeper.runs.draft import Draft
from oncekeeper.runs.history import VALUE_BYTES_MAX, RunHistory
from oncekeeper.runs.run_step import DebtKey, RunStep
from oncekeeper.runs.supplied import supply_command


def undo_next(draft: Draft) -> e.Conclusion | e.Halted | None:
    """Starts the next undo if its time has come. Returns what becomes of the run; None if it goes on."""
    history = draft.history
    debts = draft.history.debts
    block = None if history.unwinding or history.undoing is None else {*history.undoing.steps}
    if any(block is None or serial in block for serial in history.pending):
        return None
    key = next((key for key in debts.newest_first() if block is None or key[0] in block), None)
    if key is None:
        if history.unwinding is not None:
            return history.unwinding.outcome
        draft.add(e.Undone())
        return None
    payer = history.steps.get(debts.payers.get(key, 0))
    if payer is not None and payer.finished is None:
        return None
    # If the function's own call of the undo may have taken effect, a task with another id could repeat that.
    if payer is not None and (not payer.position or payer.may_have_run):
        return _failed(history, payer, key)
    if (undo := debts.complete(key)) is None:
        return _lacks_result(history, key)
    called = e.Called(
        history.serial + 1, "step", undo.handler, undo.queue, undo.body, returns_nothing=True, per=undo.per,
        is_shielded=True,
    )  # fmt: skip
    draft.add(e.UndoCalled(called, key))
    return None


def handed_over(history: RunHistory) -> tuple[e.Undo, ...] | e.Halted:
    """Returns the debts for the run's parent, or for its next round."""
    undos: list[e.Undo] = []
    for key in reversed([*history.debts.newest_first()]):
        if (undo := history.debts.complete(key)) is None:
            return _lacks_result(history, key)
        undos.append(undo)
    if (size := len(e.encode(undos))) <= VALUE_BYTES_MAX:
        return tuple(undos)
    error = (
        f"its undos have {size:,} bytes, and a restart or a parent takes {VALUE_BYTES_MAX:,}. "
        "Call workflows.commit() before that"
    )
    return e.Halted(history.serial + 1, error, position=len(history.decisions))


def _failed(history: RunHistory, payer: RunStep, key: DebtKey) -> e.Halted:
    assert payer.finished is not None
    outcome = payer.finished.outcome
    serial = payer.called.serial
    error = (
        f"{payer.called.handler} has not undone step {history.debts.owed[key].step}: "
        f"{outcome.error or 'it was cancelled'}"
    )
    return e.Halted(
        history.serial + 1, error, is_failure=True, error_class=outcome.error_class,
        position=len(history.decisions), redo=(serial,), holds_parent=True, undo=serial,
    )  # fmt: skip


def _lacks_result(history: RunHistory, key: DebtKey) -> e.Halted:
    undo = history.debts.owed[key]
    error = (
        f"step {undo.step} took effect, and its undo {undo.handler} needs its result, which is not known. "
        f"Supply it: {supply_command(history, history.steps[key[0]])}"
    )
    return e.Halted(history.serial + 1, error, position=len(history.decisions), needs=key[0])
