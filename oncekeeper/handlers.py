# Private: programs import nothing from here.
"""A handler: a user's function, with its check and its undo, and the ways in which a worker calls them."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AbstractContextManager
from contextvars import Token
from functools import cached_property, wraps
from types import CoroutineType, GeneratorType, TracebackType
from typing import Any

from oncekeeper import context
from oncekeeper.check_strategy import CheckStrategy, Found
from oncekeeper.context import CurrentTask
from oncekeeper.conversion.calling import Companion
from oncekeeper.conversion.signature import Arguments, Signature
from oncekeeper.declarations.checked_options import CheckedOptions
from oncekeeper.declarations.hooks import Middleware
from oncekeeper.declarations.per_value import rule_for_bodies
from oncekeeper.declarations.undos import UndoParameters
from oncekeeper.errors import (
    InvalidHandler,
    InvalidTask,
    UnencodableResult,
)
from oncekeeper.message.envelope import BODY_BYTES_MAX
from oncekeeper.raised.asking import distrust_if_interrupted
from oncekeeper.submits.insertions import AwaitedOutbox

RESULT_BYTES_MAX = BODY_BYTES_MAX


class Handler(CheckedOptions):
    """One handler, as workers call it. Nodes learn its attributes (``HandlerInfo`` in worker/messages.py)."""

    starts_runs = False
    """Whether it is a workflow (oncekeeper/runs/handlers.py)."""
    undoes_failure = True
    """False for a workflow with ``if_failed="wait"``."""

    def __init__(self, name: str, function: Callable[..., Any], **options: Any) -> None:
        super().__init__(name, function, **options)
        self.middleware: Sequence[Middleware] = ()
        self.owns_tasks = True
        """Whether the handler's submits are stored only when the handler has returned
        (oncekeeper/submits/owned.py)."""
        self.outbox: AwaitedOutbox | None = None
        """That of its application."""
        self.check_function: Callable[..., Any] | None = None
        """The function with the decorator ``@task.check``."""
        self._declared_delayed: Callable[..., Any] | None = None
        """The function with the decorator ``@task.delayed``, which tasks with a delay call instead."""
        self.undo: Handler | None = None
        """The handler that takes this one's effect back, when a workflow fails or is cancelled."""
        self.is_an_undo = False
        self.aliases: list[Handler] = []
        """The handlers of the same function under other names."""

    @cached_property
    def signature(self) -> Signature:
        """Made at the first use, because type hints may name classes that are defined after the handler."""
        return Signature(self.name, self.function, self.keep_types, self.strict)

    @cached_property
    def per(self) -> str:
        """The text of its ValueRule; "" if it has none. Made at the first use, like ``signature``."""
        if self.declared_rule is None:
            return ""
        try:
            return rule_for_bodies(self.declared_rule, self.name, self.function).text
        except ValueError as error:
            raise InvalidHandler(f"{self.name}: {error}") from None

    @cached_property
    def _check(self) -> Companion:
        assert self.check_function is not None
        return self.signature.companion(self.check_function, "check")

    @cached_property
    def undo_parameters(self) -> UndoParameters:
        assert self.undo is not None
        return UndoParameters(f"{self.name}: its undo {self.undo.name}", self.signature, self.undo.signature)

    def declare_undo(self, undo: Handler) -> None:
        """Raises InvalidHandler."""
        if self.undo is not None:
            raise InvalidHandler(f"{self.name}: there is an undo already")
        if undo.keep_types != self.keep_types:
            raise InvalidHandler(f"{self.name}: its undo {undo.name} must have the same keep_types")
        for each in (self, undo):
            if each.declared_rule is not None and each.declared_rule.merges:
                raise InvalidHandler(
                    f"{each.name}: with unique or debounce, one task stands for others, so it can neither have an "
                    "undo nor be one"
                )
        self.undo = undo
        undo.is_an_undo = True

    @cached_property
    def _delayed(self) -> Companion:
        assert self._declared_delayed is not None
        return self.signature.companion(self._declared_delayed, "function for delayed tasks")

    @property
    def delayed_function(self) -> Callable[..., Any] | None:
        """The function that delayed tasks call. It takes its arguments as ``function`` does, even if the user's
        function for delayed tasks has its parameters in another order."""
        if (declared := self._declared_delayed) is None:
            return None

        @wraps(declared)
        def delayed(*args: Any, **kwargs: Any) -> Any:
            arguments = self._delayed.call(Arguments(args, kwargs))
            return declared(*arguments.args, **arguments.kwargs)

        return delayed

    @delayed_function.setter
    def delayed_function(self, function: Callable[..., Any]) -> None:
        self._declared_delayed = function

    def verify(self) -> None:
        """Raises InvalidHandler if the handler cannot work as it was declared."""
        signature = self.signature
        _: object = self.per
        needs_check = self.on_doubt == "check" and self.kind != "pulled"
        if needs_check and self.strategy is None and self.check_function is None:
            short = getattr(self.function, "__name__", "task")
            raise InvalidHandler(
                f'{self.name}: on_doubt="check" needs a check: decorate a function with @{short}.check, or give '
                "a strategy such as on_doubt=checks.sql(engine)"
            )
        if (verify := getattr(self.strategy, "verify", None)) is not None:
            verify(self)
        if self.check_function is not None:
            _ = self._check
        if self.delayed_function is not None:
            _ = self._delayed
        if self.undo is not None:
            _ = self.undo_parameters
        if self.schedule:
            try:
                signature.decode(b"{}")
            except InvalidTask as error:
                raise InvalidHandler(
                    f"{self.name}: its schedule calls it without arguments ({error.rule}): give its parameters "
                    "defaults, or put the schedule with a body: oncekeeper schedule put"
                ) from None

    # --- in the worker ----------------------------------------------------------------------------------------

    def decode(self, body: bytes) -> Arguments:
        """Returns the arguments in ``body``. Raises InvalidTask if they do not fit the handler's types."""
        return self.signature.decode(body)

    def running(self, task: CurrentTask) -> Running:
        """Returns a context manager in which ``run`` must be called. It sets current_task() and starts the
        strategy's recording."""
        return Running(task, self.strategy)

    def run(self, arguments: Arguments, due_ms: int = 0) -> Any:
        """Calls the function and returns its result, or a coroutine if ``is_async``. Call it inside of ``running``.

        ``due_ms``: not 0 if the task was delayed. Then the function declared with ``.delayed`` is called, if there
        is one.
        """
        function = (self.delayed_function or self.function) if due_ms else self.function
        value = function(*arguments.args, **arguments.kwargs)
        return value if self.is_async else self.has_run(value)

    def has_run(self, value: object) -> Any:
        """Returns ``value``, which the handler returned. Raises InvalidHandler if it shows that the handler's body
        has not run.

        That happens if a decorator hides that the function is async or a generator: it is then called like a plain
        function, and returns an object that nobody runs.
        """
        if hasattr(type(value), "__await__"):
            kind = "an awaitable"
            if type(value) is CoroutineType:
                value.close()  # otherwise Python warns that it was never awaited
        # Not isinstance, which would load a lazy object. Its error would count as that of the handler.
        elif type(value) is GeneratorType and value.gi_code in self._codes():
            kind = "a generator"
        else:
            return value
        raise InvalidHandler(
            f"{self.name}: the handler returned {kind}, so its body has not run. A decorator hides that the "
            "function is async, or has yield: the decorator's wrapper must be async, and await the function"
        )

    def _codes(self) -> set[object]:
        functions = (self.function, self.delayed_function or self.function)
        return {getattr(inspect.unwrap(function), "__code__", None) for function in functions}

    def check(
        self,
        task: CurrentTask,
        arguments: Arguments,
        wait: Callable[[Coroutine[Any, Any, Any]], Any] | None = None,
    ) -> bool | None:
        """Asks the check whether the task took effect; None if it cannot tell. Raises CheckNotTrusted if no answer
        counts in this process. May block, so do not call it on an event loop.

        ``wait`` runs the coroutine of an async check to its end. Without it, a new event loop does that.
        """
        if self.strategy is None and self.check_function is None:
            return None
        attempt = context.attempt_of(task)
        try:
            with Running(task, None):
                answer = _finished(self._call_check(task, arguments), wait)
                attempt.found = answer is True or isinstance(answer, Found)
                # The function of checks.sql(result=...) is async, too, if it reads by an AsyncEngine.
                result = _finished(answer.result, wait) if isinstance(answer, Found) else None
        except Exception:
            distrust_if_interrupted(attempt)
            raise
        distrust_if_interrupted(attempt)
        if isinstance(answer, Found):
            attempt.found = Found(result)
            self.keep(task, result)
            return True
        if answer is not None and not isinstance(answer, bool):
            raise TypeError(f"{self.name}: the check must answer True, False or None, not {answer!r}")
        return answer

    def _call_check(self, task: CurrentTask, arguments: Arguments) -> object:
        if self.strategy is not None:
            return self.strategy.took_effect(task, self.signature.by_name(arguments))
        assert self.check_function is not None
        args, kwargs = self._check.call(arguments)
        return self.check_function(*args, **kwargs)

    @cached_property
    def keeps_for_runs(self) -> bool:
        """Whether the result is kept if the task is a step of a workflow."""
        return not (self.starts_runs or self.signature.returns_nothing)

    def keeps_result_of(self, task: CurrentTask) -> bool:
        return self.keep_result or (bool(task.run_key) and self.keeps_for_runs)

    def keep(self, task: CurrentTask, value: object) -> str:
        """Stores a result for the tasks after this one, or for its workflow. It may block. A result without a JSON
        form is not stored. Returns a note if the log refuses the result, for the task's history."""
        if not self.keeps_result_of(task) or (host := context.attempt_of(task).host) is None:
            return ""
        try:
            text = self.encode_result(value)
        except Exception, SystemExit:  # noqa: BLE001 - its class may raise anything, and the task is done anyway
            return ""  # the worker gets the same error, and notes it in the task's history
        return host.results.keep(task, text)

    @property
    def is_checked_after_errors(self) -> bool:
        """Whether workers ask its check when it has raised. A strategy with ``judges_errors`` needs no such call:
        ``checks.sql``, for example, sees the commit, and its row for the task prevents a second one."""
        if self.strategy is not None:
            return not getattr(self.strategy, "judges_errors", False)
        return self.on_doubt == "check" and self.check_function is not None

    def encode_result(self, value: object) -> bytes:
        """Returns the JSON text of the handler's result. Raises UnencodableResult if it has no JSON form, or is too
        large."""
        if value is None:
            return b"null"
        result = self.signature.returns.encode(value)
        if len(result) > RESULT_BYTES_MAX:
            raise UnencodableResult(
                f"{self.name}: the result has {len(result)} bytes, the most is {RESULT_BYTES_MAX}: "
                "store it and return a reference"
            )
        return result


class Running:
    """Makes ``task`` the current task, and starts the strategy's recording. Must be fast, because every task uses
    it."""

    __slots__ = ("_recording", "_strategy", "_task", "_token")

    def __init__(self, task: CurrentTask, strategy: CheckStrategy | None) -> None:
        self._task = task
        self._strategy = strategy
        self._token: Token[CurrentTask | None] | None = None
        self._recording: AbstractContextManager[object] | None = None

    @property
    def note(self) -> str:
        """A remark of the check strategy about this run, which ``oncekeeper why`` shows; "" for most runs."""
        return getattr(self._recording, "note", "")

    def __enter__(self) -> None:
        self._token = context.enter(self._task)
        if self._strategy is not None:
            self._recording = self._strategy.recording(self._task)
            try:
                self._recording.__enter__()
            except BaseException:
                context.leave(self._token)
                raise

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if self._recording is not None:
                self._recording.__exit__(kind, error, trace)
        finally:
            if self._token is not None:
                context.leave(self._token)


def _finished(value: object, wait: Callable[[Coroutine[Any, Any, Any]], Any] | None) -> object:
    """Returns what a coroutine returns, and any other value as it is."""
    if not inspect.iscoroutine(value):
        return value
    if wait is None:
        import asyncio  # not at the top: it is a tenth of the time that importing an application takes

        wait = asyncio.run
    return wait(value)
