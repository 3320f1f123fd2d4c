"""Decides what it means for a run that its function has ended, and what a retry would do.

No step may outlive its run: nobody would learn of its failure, or whether it must be undone. So the answer may have
to wait for open steps, and is asked for again after each of them.
"""

from __future__ import annotations

import asyncio
import dis
import os
import traceback
from collections.abc import Sequence
from typing import Final

import msgspec

from oncekeeper.errors import RunCancelled, StepFailed, UnencodableResult
from oncekeeper.raised.reading import encodable, one_line, single
from oncekeeper.runs import entries as e
from oncekeeper.runs.concerns import Concern
from oncekeeper.runs.loose_ends import failed_clean_ups, half_done, named, unsure_steps
from oncekeeper.runs.overtaking import StepOvertaking, has_started
from oncekeeper.runs.replay import RunReplay
from oncekeeper.runs.run_step import RunStep
from oncekeeper.runs.step_errors import data_of
from oncekeeper.runs.steps import RunSteps
from oncekeeper.runs.undoing import handed_over
from oncekeeper.text.cutting import cut, cut_start

ERROR_CHARS_MAX: Final = 500
_TRACE_CHARS_MAX = 4_000
_OURS = os.path.dirname(os.path.dirname(__file__)) + os.sep
_NOT_ASYNC = (
    ". A task or a call that is not async returns its result at once: leave out the await, or write "
    "await task.submit(…).result_async(). A retry does not repeat that step"
)

Ending = e.Conclusion | e.Halted | e.Restarted | e.Unwinding


class RestartAsked(BaseException):
    def __init__(self, body: bytes) -> None:
        self.body = body


class FunctionEnd:
    """``error``: None if the function has returned ``result``. ``undoes_failure``: False for
    ``if_failed="wait"``."""

    def __init__(
        self,
        replay: RunReplay,
        steps: RunSteps,
        error: BaseException | None,
        result: bytes,
        undoes_failure: bool,
    ) -> None:
        raised = [] if error is None else [*single(error)]
        self.restart = next((each for each in raised if isinstance(each, RestartAsked)), None)
        self._errors = [] if self.restart else raised
        self._replay = replay
        self._history = replay.history
        self._steps = steps
        self._result = result
        self._undoes_failure = undoes_failure

    def ending(self) -> Ending | None:
        """Returns None while open steps must end first."""
        history = self._history
        unseen = [
            step
            for serial, step in history.failed.items()
            if serial not in self._steps.seen_failures and not _is_dropped(step)
        ]
        errors = [each for each in self._errors if not self._is_cancellation(each)]
        if history.cancel is not None:
            # The run would have been cancelled anyway, and a retry must not start these steps.
            culprits = [step for each in errors if (step := self._steps.step_of(each))]
            if past := [step for step in (*culprits, *unseen) if self._is_before_cancel(step)]:
                self._replay.flag(
                    Concern.FAILED_BEFORE_CANCEL,
                    f"it was cancelled after these steps had failed: {named(past)}",
                )
            errors = [each for each in errors if self._steps.step_of(each) not in past]
            unseen = [step for step in unseen if not self._is_before_cancel(step)]
        if errors or unseen:
            return self._after_failure(errors, unseen)
        if history.pending:
            return None
        if self._is_cancelled():
            self._flag_half_done()
            return e.Unwinding(self._cancelled()) if history.debts.owed else self._cancelled()
        return self._after_success()

    # --- cancels ------------------------------------------------------------------------------------------------

    def _is_cancellation(self, error: BaseException) -> bool:
        return self._history.cancel is not None and isinstance(error, RunCancelled | asyncio.CancelledError)

    def _is_before_cancel(self, step: RunStep) -> bool:
        history = self._history
        assert history.cancel is not None
        return step.called.serial <= history.serial_at_cancel and not step.is_spared_by(history.cancel)

    def _is_cancelled(self) -> bool:
        history = self._history
        if history.cancel is None:
            return False
        # A function that has returned may not know that the cancel has dropped one of its steps.
        has_gap = self.restart is None and any(
            step.cancel is not None and serial not in self._steps.seen_failures
            for serial, step in history.failed.items()
        )
        cancels = self._replay.cancels
        has_got_it = cancels.is_lasting and bool(cancels.raises or self.restart)
        has_got_it |= history.cancel.rule == "always" and bool(cancels.raises)  # before it was hardened
        return bool(self._errors or has_gap or history.debts.owed or has_got_it)

    def _flag_half_done(self) -> None:
        for loose in half_done(self._history, self._replay.cancels.kept_out):
            self._replay.flag(*loose)

    def _cancelled(self) -> e.Conclusion:
        assert self._history.cancel is not None
        return e.Conclusion("cancelled", error=f"it was cancelled by {self._history.cancel.by}")

    # --- success ------------------------------------------------------------------------------------------------

    def _after_success(self) -> Ending:
        history = self._history
        undos = handed_over(history) if self.restart or history.parent else ()
        if isinstance(undos, e.Halted):
            return undos
        if self.restart is not None:
            return history.restart(self.restart.body, self._replay.cancels.is_answered, undos)
        return e.Conclusion("succeeded", msgspec.Raw(self._result), undos=undos)

    # --- failure ------------------------------------------------------------------------------------------------

    def _after_failure(self, errors: Sequence[BaseException], unseen: Sequence[RunStep]) -> Ending | None:
        history = self._history
        is_undone = self._must_undo(errors, unseen)
        # A child or a delay may take for ever, and the failure must not wait unseen for that.
        is_soon_over = all(
            step.called.kind != "child" and not step.called.due_ms for step in history.pending.values()
        )
        if history.pending and is_soon_over and not is_undone:
            return None
        failure = self._failure(errors, unseen, is_undone)
        if is_undone:
            return self._unwinding(failure, unseen)
        if history.parent is not None and history.cancel is None and not failure.holds_parent:
            # The parent may catch the failure, and then nobody would look at this run.
            for clean_up in failed_clean_ups(history, failure.redo):
                self._replay.flag(*clean_up)
            for unsure in unsure_steps(history, False):
                self._replay.flag(*unsure)
        return failure

    def _must_undo(self, errors: Sequence[BaseException], unseen: Sequence[RunStep]) -> bool:
        history = self._history
        debts = self._history.debts
        if not (self._undoes_failure or history.cancel):
            return False
        if debts.owed or any(step.undo and not debts.is_final(step) for step in history.pending.values()):
            return True
        # The child's end would make the run undo anyway, so the child must not go on with its work until then.
        if self._steps.awaits_undos_of_child():
            return True
        # No retry can bring back a child that is undone, so its siblings must not go on either.
        failed = [*unseen, *map(self._steps.step_of, errors)]
        return any(step and step.finished and step.finished.outcome.is_undone for step in failed)

    def _unwinding(self, failure: e.Halted, unseen: Sequence[RunStep]) -> e.Unwinding:
        history = self._history
        if history.cancel is not None:
            why = f"it was cancelled, and began to undo its steps after this error: {failure.error}"
            self._replay.flag(Concern.RAISED_AFTER_CANCEL, why)
        elif history.parent is None:
            self._replay.flag(Concern.FAILED, f"it has failed, and began to undo its steps: {failure.error}")
        self._flag_half_done()
        for loose in failed_clean_ups(history, [step.called.serial for step in unseen]):
            self._replay.flag(*loose)
        failed = e.Conclusion(
            "failed", failure.error_data, failure.error, failure.error_class, is_undone=True
        )
        return e.Unwinding(failed if history.cancel is None else self._cancelled(), failure.trace)

    def _failure(
        self, errors: Sequence[BaseException], unseen: Sequence[RunStep], is_undone: bool
    ) -> e.Halted:
        history = self._history
        seen = self._steps.seen_failures
        error = next((each for each in errors if isinstance(each, StepFailed)), errors[0] if errors else None)
        remark = ""
        if error is None:
            error = self._steps.failure_of(unseen[0])
            remark = ", and it never asked for that result"
        overtaking = StepOvertaking(history, self._replay.news)
        redo = tuple(step.called.serial for step in self._repeatable(unseen) if not overtaking.obstacle(step))
        culprit = self._steps.step_of(error)
        obstacle = ""
        if culprit is not None and culprit.called.serial not in redo and not is_undone:
            obstacle = self._obstacle(culprit, overtaking)
            remark += f" (a retry will not repeat that step, because {obstacle})"
        if _has_awaited_a_value(error):
            remark += _NOT_ASYNC
        children = [step for step in history.pending.values() if step.called.kind == "child"]
        if children and history.debts.is_declared and not is_undone:
            remark += (
                f". These children were still running, and go on: {named(children)}. "
                f"To stop them and undo the run: oncekeeper workflow cancel {history.run}"
            )
        kind = f"{type(error).__module__}.{type(error).__qualname__}"
        text = str(error) if isinstance(error, StepFailed | UnencodableResult) else one_line(error)
        is_unsettled = bool(history.pending or history.debts.owed)
        return e.Halted(
            history.serial + 1, cut(encodable(text), ERROR_CHARS_MAX) + remark, is_failure=True,
            error_class=error.error_class if isinstance(error, StepFailed) else kind, trace=_trace(error),
            position=min((seen[serial] for serial in redo if serial in seen), default=len(history.decisions)),
            redo=redo, holds_parent=history.parent is not None and is_unsettled, is_early=bool(history.pending),
            obstacle=obstacle, error_data=msgspec.Raw(data_of(error)),
        )  # fmt: skip

    def _obstacle(self, step: RunStep, overtaking: StepOvertaking) -> str:
        """Returns why this failed step is not repeatable."""
        assert step.finished is not None
        history = self._history
        if step.finished.outcome.is_undone:
            return "it is a child that has undone its steps, and is over"
        if step.called.serial in history.undone_steps or not _may_repeat(step):
            return "it was stopped or cancelled"
        seen_at = self._steps.seen_failures.get(step.called.serial, step.position)
        act = next(filter(self._is_act, history.decisions[seen_at:]), None)
        if isinstance(act, e.Undoing):
            return "a saga() has undone steps that it may need"
        if obstacle := overtaking.obstacle(step):
            return obstacle
        if isinstance(act, e.Called):
            return has_started(act)
        return "the run has acted on a failure since"

    def _repeatable(self, unseen: Sequence[RunStep]) -> list[RunStep]:
        """Returns the failed steps that the function has not answered. If it has acted after it saw a failure, it
        may have undone the purpose of each step that it had started by then, and no retry can take that back."""
        history = self._history
        seen = self._steps.seen_failures
        acted = max((at for at, each in enumerate(history.decisions, 1) if self._is_act(each)), default=0)
        answered = max((at for at in seen.values() if at < acted), default=0)
        return [
            step
            for step in (*unseen, *(history.steps[serial] for serial in seen))
            if step.position > answered
            and _may_repeat(step)
            and not (history.cancel and self._is_before_cancel(step))
        ]

    def _is_act(self, decision: e.Decision) -> bool:
        if isinstance(decision, e.Undoing):
            return not self._history.undone_steps.isdisjoint(decision.steps)
        return isinstance(decision, e.Called | e.GotCancel | e.MadeFinal) or (
            isinstance(decision, e.Took) and bool(decision.task)
        )


def _is_dropped(step: RunStep) -> bool:
    """Whether its run has not wanted it any more."""
    assert step.finished is not None
    return step.finished.by_cancel or step.is_withdrawn


def _may_repeat(step: RunStep) -> bool:
    """A child run that was cancelled or undone is over, and a new one would repeat its steps."""
    assert step.finished is not None
    outcome = step.finished.outcome
    is_over = outcome.is_undone or (step.finished.mark and outcome.state == "cancelled")
    return not (is_over or _is_dropped(step))


def _has_awaited_a_value(error: BaseException) -> bool:
    """Whether an ``await`` has raised this because it has got nothing that can be awaited."""
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    if type(error) is not TypeError or trace is None:
        return False
    return trace.tb_frame.f_code.co_code[trace.tb_lasti] == dis.opmap["GET_AWAITABLE"]


def _trace(error: BaseException) -> str:
    """Returns the traceback without our own frames."""
    frames = [
        each for each in traceback.extract_tb(error.__traceback__) if not each.filename.startswith(_OURS)
    ]
    return cut_start(encodable("".join(traceback.format_list(frames)) + one_line(error)), _TRACE_CHARS_MAX)
