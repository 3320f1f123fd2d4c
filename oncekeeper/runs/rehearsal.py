"""Tries new code on the history of a run. Nothing is stored, and no step is started."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress

from oncekeeper.dedup.ids import Ids
from oncekeeper.errors import InvalidTask
from oncekeeper.handlers import Handler
from oncekeeper.log.run_port import HistoryRecord
from oncekeeper.message.times import wall_ms
from oncekeeper.runs import entries as e
from oncekeeper.runs.draft import Draft
from oncekeeper.runs.function_call import FunctionCall
from oncekeeper.runs.function_thread import STUCK_S, Abandoned
from oncekeeper.runs.history import RunHistory
from oncekeeper.runs.pages import entries_in


def history_in(run: str, first_page: int, pages: Iterable[bytes]) -> RunHistory:
    """Raises LogUnusable."""
    history = RunHistory(run, first_page)
    for text in pages:
        history.add_page(HistoryRecord(b"", text, 0), entries_in(text))
    return history


def _undo_misfit(handlers: Mapping[str, Handler], history: RunHistory) -> str:
    app = history.opened.workflow.partition(".")[0]
    for key, owed in history.debts.owed.items():
        handler = handlers.get(owed.handler)
        undo = history.debts.complete(key)
        if handler is None and owed.handler.partition(".")[0] == app:
            return f"it may need {owed.handler} to undo step {owed.step}, and the code has no such task"
        try:
            if handler is not None and undo is not None:
                handler.signature.decode(bytes(undo.body))
        except InvalidTask as error:
            return f"the undo of step {owed.step} would not take its arguments: {error}"
    return ""


def misfit(handlers: Mapping[str, Handler], history: RunHistory) -> str:
    """Returns why an open run could not go on with these handlers; "" if it could. Spoils ``history``."""
    workflow = handlers.get(history.opened.workflow)
    has_failed = history.state == "failed"
    if history.end is not None:
        return ""
    if workflow is None or not workflow.starts_runs:
        return f"the code has no workflow {history.opened.workflow}"
    if workflow.queue != history.opened.queue:
        return f"the workflow's queue was {history.opened.queue}, and must stay that while the run is open"
    if history.began is None:
        return ""
    if history.unwinding is not None:
        return _undo_misfit(handlers, history)  # its function is not called again
    draft = Draft(history, wall_ms(), lambda: Ids(((1, 1),)))
    draft.resume(is_retry=has_failed)
    call = FunctionCall(workflow, history)
    if not call.replay.go_on(draft):
        return f"its function ran for {STUCK_S} s without reaching a step"
    ending = call.ending
    call.replay.thread.abandon()
    if ending is None:
        with suppress(Abandoned):
            call.steps.read_all_results()
        ending = call.replay.stop
    if why := _undo_misfit(handlers, history):
        return why
    if isinstance(ending, e.Unwinding) and ending.outcome.is_undone and not history.failed:
        return f"it would fail, and undo its steps: {ending.outcome.error}"
    if (
        not isinstance(ending, e.Halted)
        or ending.needs
        or (ending.is_failure and (has_failed or ending.redo))
    ):
        return ""
    return f"it would fail: {ending.error}" if ending.is_failure else ending.error
