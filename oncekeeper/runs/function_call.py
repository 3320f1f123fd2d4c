"""One call of a workflow's function for one run, from its first line to its end or to the next wait.

It has what oncekeeper/workflows.py offers the function. function_end.py decides what its end means for the run.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from typing import Any, NoReturn

import msgspec

from oncekeeper.conversion.returns import Returns, rule_in
from oncekeeper.errors import InvalidHandler
from oncekeeper.handlers import Handler
from oncekeeper.raised.reading import encodable, one_line
from oncekeeper.runs import entries as e
from oncekeeper.runs.blocks import SagaBlock, ShieldBlock, end_if_outlived, sagas_here
from oncekeeper.runs.cancels import Doing
from oncekeeper.runs.concerns import Concern
from oncekeeper.runs.declarations import has_declaration
from oncekeeper.runs.function_end import ERROR_CHARS_MAX, Ending, FunctionEnd, RestartAsked
from oncekeeper.runs.function_thread import Abandoned
from oncekeeper.runs.history import VALUE_BYTES_MAX, VALUES_MAX, RunHistory
from oncekeeper.runs.recorded_values import arguments_of, message_of
from oncekeeper.runs.replay import RunReplay
from oncekeeper.runs.steps import RunSteps, check_size
from oncekeeper.runs.workflow_loop import WorkflowLoop
from oncekeeper.submits import inherited
from oncekeeper.text.cutting import cut

Watch = Callable[["FunctionCall"], None]
"""Is called in the function's thread, before the function."""


class FunctionCall:
    def __init__(self, handler: Handler, history: RunHistory, watch: Watch | None = None) -> None:
        self.handler = handler
        self.history = history
        self.rewinds = history.rewinds
        self.replay = RunReplay(history, self._call_function)
        self.steps = RunSteps(self.replay, self.timer_for, self.until)
        self._watch = watch
        self._open_sagas: set[SagaBlock] = set()
        self._loop: WorkflowLoop | None = None
        self._ending: Ending | None = None

    @property
    def ending(self) -> Ending | None:
        """None while the function only waits."""
        if self.replay.is_given_up and (cancel := self.history.cancel) is not None:
            return e.Unwinding(e.Conclusion("cancelled", error=f"it was cancelled by {cancel.by}"))
        return self.replay.stop or self._ending

    # --- what the function calls --------------------------------------------------------------------------------

    @property
    def now_ms(self) -> int:
        return self.replay.now_ms

    def sleep_for(self, duration_ms: int, until_ms: int = 0, doing: Doing = "wait") -> e.Slept:
        return self.replay.begin(
            e.Slept,
            lambda _: True,
            lambda serial: e.Slept(serial, until_ms or self.now_ms + duration_ms),
            doing,
        )

    def timer_for(self, duration_ms: int, until_ms: int = 0) -> e.Slept:
        return self.sleep_for(duration_ms, until_ms, "timer")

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

        return self.replay.begin(e.Receiving, lambda recorded: recorded.name == name, make, "wait")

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
        def make() -> e.Emitted:
            is_streamed = self.history.streamed[text] > 0
            return e.Emitted(0 if is_streamed else self.history.items + 1, msgspec.Raw(text))

        self.replay.decide(e.Emitted, lambda _: True, make)

    def shield(self) -> ShieldBlock:
        self.replay.declare()
        return ShieldBlock(self.replay.cancels.strand)

    def saga(self) -> SagaBlock:
        self.replay.declare()
        return SagaBlock(self.undo_block, self._open_sagas)

    def commit(self) -> None:
        end_if_outlived()
        self.replay.declare()
        self.replay.begin(e.MadeFinal, lambda _: True, lambda _: self._made_final(), "wait")

    def _made_final(self) -> e.MadeFinal:
        """A block that is open in another coroutine may still raise, so it keeps its undos."""
        around = [each for each in sagas_here() if each in self._open_sagas]
        of_others = {serial for each in self._open_sagas.difference(around) for serial in each.steps}
        if not around:
            return e.MadeFinal(left_out=tuple(sorted(of_others)))
        return e.MadeFinal(tuple(serial for serial in around[-1].steps if serial not in of_others))

    def undo_block(self, error: BaseException, steps: tuple[int, ...]) -> bool:
        """Waits until these steps are undone. Returns False if the error does not call for that."""
        if isinstance(error, Abandoned | GeneratorExit | RestartAsked):
            return False
        replay = self.replay
        history = self.history
        position = replay.position
        undoing = replay.decide(e.Undoing, lambda _: True, lambda: e.Undoing(steps))
        while history.undoing is undoing:
            replay.pause_for(())
        replay.moment = f"{replay.position} undone"
        for serial in undoing.steps:  # the block's error stands for their failures
            if serial in history.failed and not history.steps[serial].is_clean_up:
                self.steps.seen_failures.setdefault(serial, position)
        return True

    def restart(self, body: bytes) -> NoReturn:
        raise RestartAsked(check_size("arguments", body, self.handler.name))

    # --- the call -----------------------------------------------------------------------------------------------

    def _call_function(self) -> None:
        assert self.history.began is not None
        inherited.workflow.set(self)
        arguments = arguments_of(self.replay, self.handler.signature, bytes(self.history.began.body))
        if has_declaration(self.handler):
            self.replay.declare()
        if self._watch is not None:
            self._watch(self)
        try:
            value = self.handler.function(*arguments.args, **arguments.kwargs)
            if inspect.iscoroutine(value):
                self._loop = WorkflowLoop(self.replay, self.timer_for)
                value = self._loop.run(value)
            result = check_size("result", self.handler.encode_result(value))
        except Abandoned:
            raise
        except BaseException as error:  # noqa: BLE001 - the run has failed
            self._end(error, b"")
        else:
            self._end(None, result)

    def _end(self, error: BaseException | None, result: bytes) -> None:
        replay = self.replay
        end = FunctionEnd(replay, self.steps, error, result, self.handler.undoes_failure)
        replay.check_end(
            "returns" if error is None else "restarts" if end.restart else f"raises {one_line(error)}"
        )
        while (ending := end.ending()) is None:
            replay.pause_for(())
            replay.check_end("waits for its last steps")
        # The dead letter of a failed run lets a person look at it anyway.
        for step in self._loop.cut_short if self._loop and not isinstance(ending, e.Halted) else ():
            replay.flag(
                Concern.CLEAN_UP,
                f"asyncio has cancelled an except or a finally at step {step}. "
                "If that cleans up, it needs shield()",
            )
        self._ending = ending
