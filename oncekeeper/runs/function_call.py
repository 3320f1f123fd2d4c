"""One call of a workflow's function for one run, from its first line to its end or to the next wait.

It has what oncekeeper/workflows.py offers the function, and decides what the function's end means for the run.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import traceback
from collections.abc import Awaitable, Callable
from typing import Any, NoReturn

import msgspec

from oncekeeper.conversion.returns import Returns, rule_in
from oncekeeper.errors import InvalidHandler, StepFailed, TaskCancelled, UnencodableResult
from oncekeeper.handlers import Handler
from oncekeeper.raised.reading import encodable, one_line, single
from oncekeeper.runs import entries as e
from oncekeeper.runs.function_thread import Abandoned
from oncekeeper.runs.history import VALUE_BYTES_MAX, VALUES_MAX, RunHistory
from oncekeeper.runs.recorded_values import arguments_of, message_of
from oncekeeper.runs.replay import RunReplay
from oncekeeper.runs.steps import RunSteps, check_size, failure_of
from oncekeeper.runs.workflow_loop import WorkflowLoop
from oncekeeper.submits import inherited
from oncekeeper.text.cutting import cut, cut_start

ERROR_CHARS_MAX = 500
_TRACE_CHARS_MAX = 4_000
_OURS = os.path.dirname(os.path.dirname(__file__)) + os.sep

Watch = Callable[["FunctionCall"], None]
"""Is called in the function's thread, before the function."""


class _Restart(BaseException):
    def __init__(self, body: bytes) -> None:
        self.body = body


class FunctionCall:
    def __init__(self, handler: Handler, history: RunHistory, watch: Watch | None = None) -> None:
        self.handler = handler
        self.history = history
        self.rewinds = history.rewinds
        self.replay = RunReplay(history, self._call_function)
        self.steps = RunSteps(self.replay, self.sleep_for, self.until)
        self._watch = watch
        self._loop: WorkflowLoop | None = None
        self._ending: e.Conclusion | e.Halted | e.Restarted | None = None

    @property
    def ending(self) -> e.Conclusion | e.Halted | e.Restarted | None:
        """None while the function only waits."""
        return self.replay.stop or self._ending

    # --- what the function calls --------------------------------------------------------------------------------

    @property
    def now_ms(self) -> int:
        return self.replay.now_ms

    def sleep_for(self, duration_ms: int, until_ms: int = 0) -> e.Slept:
        return self.replay.begin(
            e.Slept, lambda _: True, lambda serial: e.Slept(serial, until_ms or self.now_ms + duration_ms)
        )

    def check_may_await(self, name: str) -> None:
        """A plain function would go on with a coroutine in place of the result."""
        if self._loop is None:
            short = name.rpartition(".")[2]
            raise InvalidHandler(
                f"{name} is async, and {self.handler.name} is not: write {short}.submit(…).result()"
            )

    def until(self, wait: e.Wait) -> Awaitable[None]:
        if self._loop is None:
            raise InvalidHandler(f"{self.handler.name} must be an async function to await something")
        return self._loop.until(wait)

    def awaiting(self, name: str, timeout_ms: int | None) -> e.Receiving:
        def make(serial: int) -> e.Receiving:
            return e.Receiving(serial, name, 0 if timeout_ms is None else self.now_ms + timeout_ms)

        return self.replay.begin(e.Receiving, lambda recorded: recorded.name == name, make)

    def take(self, wait: e.Receiving, returns: Returns) -> tuple[bool, Any]:
        """Call it when the wait is over. Returns False if it must go on; else the message, or None for the timeout.
        ``returns`` has the message's type."""
        history = self.history

        def make() -> e.Took:
            if (message := history.message_for(wait)) is None:
                return e.Took(wait.serial, is_timeout=0 < wait.until_ms <= history.heard_ms)
            try:
                msgspec.json.decode(message.value)  # raises for a number that no float can hold
                returns.from_text(message.value)
            except Exception as error:  # noqa: BLE001 - the message's class may raise anything
                return e.Took(wait.serial, message.task, cut(encodable(rule_in(error)), ERROR_CHARS_MAX))
            return e.Took(wait.serial, message.task)

        took = self.replay.decide(e.Took, lambda recorded: recorded.serial == wait.serial, make)
        if took.refusal or (message := history.messages.get(took.task)) is None:
            return took.is_timeout, None
        return True, message_of(self.replay, returns, message)

    def recorded(self, name: str, make: Callable[[], object]) -> Any:
        """Returns what ``make`` has returned at the first time, as a plain JSON value."""
        decision = self.replay.decide(
            e.Recorded,
            lambda recorded: recorded.name == name,
            lambda: e.Recorded(name, msgspec.Raw(e.encode(make()))),
        )
        return msgspec.json.decode(decision.value)

    def publish(self, name: str, text: bytes) -> None:
        def make() -> e.ValueSet:
            others = [each for each in self.history.values.values() if each.name != name]
            if (
                len(others) >= VALUES_MAX
                or len(text) + sum(len(each.value) for each in others) > VALUE_BYTES_MAX
            ):
                limits = f"{VALUES_MAX:,} values, of {VALUE_BYTES_MAX:,} bytes together"
                self.replay.halt(f"it publishes {name!r}, but a run may publish only {limits}")
            return e.ValueSet(name, msgspec.Raw(text))

        self.replay.decide(e.ValueSet, lambda recorded: recorded.name == name, make)

    def emit(self, text: bytes) -> None:
        self.replay.decide(
            e.Emitted, lambda _: True, lambda: e.Emitted(self.history.items + 1, msgspec.Raw(text))
        )

    def restart(self, body: bytes) -> NoReturn:
        raise _Restart(check_size("arguments", body, self.handler.name))

    # --- the call -----------------------------------------------------------------------------------------------

    def _call_function(self) -> None:
        assert self.history.began is not None
        inherited.workflow.set(self)
        arguments = arguments_of(self.replay, self.handler.signature, bytes(self.history.began.body))
        if self._watch is not None:
            self._watch(self)
        try:
            value = self.handler.function(*arguments.args, **arguments.kwargs)
            if inspect.iscoroutine(value):
                self._loop = WorkflowLoop(self.replay, self.sleep_for)
                value = self._loop.run(value)
            result = check_size("result", self.handler.encode_result(value))
        except Abandoned:
            raise
        except BaseException as error:  # noqa: BLE001 - the run has failed
            self._end(error, b"")
        else:
            self._end(None, result)

    def _end(self, error: BaseException | None, result: bytes) -> None:
        history, errors = self.history, [] if error is None else [*single(error)]
        restart = next((each for each in errors if isinstance(each, _Restart)), None)
        self.replay.check_end(
            "returns" if error is None else "restarts" if restart else f"raises {one_line(error)}"
        )
        # No step may outlive its run: nobody would learn of its failure, or whether a retry may repeat it.
        for step in [*history.pending.values()]:
            self.replay.wait([step.called])
            self.replay.check_end("waits for its last steps")
        is_cancelled = (TaskCancelled, asyncio.CancelledError)
        # A function that has returned may not know that the cancel has dropped one of its steps.
        has_gap = error is None and any(
            step.finished is not None and step.finished.by_cancel and serial not in self.steps.seen_failures
            for serial, step in history.steps.items()
        )
        if history.cancel is not None and (
            has_gap or (errors and all(isinstance(each, is_cancelled) for each in errors))
        ):
            self._ending = e.Conclusion("cancelled", error=f"it was cancelled by {history.cancel.by}")
        elif error is not None and restart is None:
            self._ending = self._failure(
                next((each for each in errors if isinstance(each, StepFailed)), errors[0])
            )
        elif unseen := self._unseen_failures():
            self._ending = self._failure(
                failure_of(history.steps[unseen[0]]), ", and it never asked for that result"
            )
        elif restart is not None:
            self._ending = history.restart(
                restart.body, self.replay.knows_of_cancel and not self.replay.to_cancel
            )
        else:
            self._ending = e.Conclusion("succeeded", msgspec.Raw(result))

    def _unseen_failures(self) -> list[int]:
        return [
            serial
            for serial, step in self.history.steps.items()
            if step.finished is not None
            and step.finished.outcome.state in ("failed", "cancelled")
            and not (step.finished.by_cancel or serial in self.steps.seen_failures)
        ]

    def _failure(self, error: BaseException, remark: str = "") -> e.Halted:
        """Also decides what a retry does. It starts a failed step again, unless the function has acted since it saw
        the failure: it may have undone the steps before."""
        history, seen = self.history, self.steps.seen_failures
        acted = max((at for at, each in enumerate(history.decisions, 1) if _is_act(each)), default=0)
        failed = [*self._unseen_failures(), *(serial for serial, at in seen.items() if at >= acted)]
        redo = tuple(serial for serial in failed if _may_repeat(history.steps[serial].finished))
        if isinstance(error, StepFailed) and not redo:
            remark += " (a retry will not repeat that step, because the run has acted on its failure)"
        kind = f"{type(error).__module__}.{type(error).__qualname__}"
        text = str(error) if isinstance(error, StepFailed | UnencodableResult) else one_line(error)
        return e.Halted(
            history.serial + 1, cut(encodable(text), ERROR_CHARS_MAX) + remark, is_failure=True,
            error_class=error.error_class if isinstance(error, StepFailed) else kind, trace=_trace(error),
            position=min((seen[serial] for serial in redo if serial in seen), default=len(history.decisions)),
            redo=redo,
        )  # fmt: skip


def _is_act(decision: e.Decision) -> bool:
    return isinstance(decision, e.Called | e.GotCancel) or (
        isinstance(decision, e.Took) and bool(decision.task)
    )


def _may_repeat(finished: e.Finished | None) -> bool:
    """A child run that was cancelled is over, and a new one would repeat its steps."""
    assert finished is not None
    return not finished.by_cancel and not (finished.mark and finished.outcome.state == "cancelled")


def _trace(error: BaseException) -> str:
    """Returns the traceback without our own frames."""
    frames = [
        each for each in traceback.extract_tb(error.__traceback__) if not each.filename.startswith(_OURS)
    ]
    return cut_start(encodable("".join(traceback.format_list(frames)) + one_line(error)), _TRACE_CHARS_MAX)
