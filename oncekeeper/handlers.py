# Private: programs import nothing from here.
"""A handler: a user's function, with the options that the user declared for it."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AbstractContextManager, suppress
from contextvars import Token
from functools import cached_property, wraps
from types import CoroutineType, GeneratorType, TracebackType
from typing import Any

from oncekeeper import context
from oncekeeper.check_strategy import CheckStrategy, Found
from oncekeeper.context import CurrentTask
from oncekeeper.conversion.calling import Companion
from oncekeeper.conversion.parameters import called
from oncekeeper.conversion.signature import Arguments, Signature
from oncekeeper.declarations.hooks import Middleware
from oncekeeper.declarations.limits import COUNT_MAX, parse_rate, whole
from oncekeeper.declarations.per_value import declared_rule, rule_for_bodies
from oncekeeper.declarations.task_options import KINDS, LENGTHS, POLICIES
from oncekeeper.declarations.undos import UndoParameters
from oncekeeper.dedup.value_rules import WAIT_MS_MAX
from oncekeeper.errors import (
    InvalidHandler,
    InvalidTask,
    UnencodableResult,
)
from oncekeeper.message.envelope import BODY_BYTES_MAX, PRIORITY_MAX, TTR_MS_MAX
from oncekeeper.raised.asking import distrust_if_interrupted
from oncekeeper.raised.error_rule import ErrorRule, Exceptions
from oncekeeper.schedules import Every, check, check_overlap
from oncekeeper.text.hints import either
from oncekeeper.text.units import DURATION_RULE, NO_LIMIT, Duration, duration_ms, size_bytes

TIME_LIMIT_S = 30
RETRIES_MAX = 1000
RESULT_BYTES_MAX = BODY_BYTES_MAX
MEMORY_BYTES_MIN = 16 * 1000**2
MEMORY_BYTES_MAX = 1024 * 1000**3
ABSENT_AFTER_S = 10
ABSENT_AFTER_MS_MAX = 3_600_000
_DAY_MS = 86_400_000


class Handler:
    """One handler, as workers call it. Nodes learn its attributes (``HandlerInfo`` in worker/messages.py).

    Raises ValueError for a wrong option. ``App`` adds the handler's name to the message.
    """

    starts_runs = False
    """Whether it is a workflow (oncekeeper/runs/handlers.py)."""
    undoes_failure = True
    """False for a workflow with ``if_failed="wait"``."""

    def __init__(
        self,
        name: str,
        function: Callable[..., Any],
        *,
        strict: bool = False,
        kind: str | None = None,
        length: str = "short",
        time_limit: Duration | None = None,
        ttr: Duration | None = None,
        retries: int = 5,
        retry_delay: Duration = 1,
        retry_delay_max: Duration | None = None,
        retry_on: Exceptions = (),
        give_up_on: Exceptions = (),
        doubt_on: Exceptions | str = (),
        absent_after: Duration | None = None,
        on_doubt: str | CheckStrategy = "hold",
        queue: str = "default",
        schedule: str | Every | None = None,
        tz: str = "",
        catch_up: str = "latest",
        overlap: str = "allow",
        priority: int = 0,
        concurrency: int | None = None,
        rate: str | None = None,
        isolate: bool = False,
        memory: str | int | None = None,
        expires: Duration | None = None,
        keep_result: bool = False,
        keep_types: bool = False,
        inline: bool = False,
        per: str | tuple[str, ...] | None = None,
        ordered: bool | str = False,
        if_dead: str | None = None,
        unique: str | None = None,
        debounce: Duration | None = None,
        debounce_max: Duration | None = None,
    ) -> None:
        if not isolate:
            kind = kind or getattr(getattr(function, "foreign", None), "kind", None)
        _one_of("kind", kind or "io", KINDS)
        _one_of("length", length, LENGTHS)
        if not isinstance(strict, bool):
            raise ValueError(f"strict={strict!r} must be True or False")
        self.strict = strict
        self.name = name
        self.function = function
        self.kind = kind or "io"
        self.stays = kind == "io"
        """Whether it stays with the other I/O handlers, even if it turns out to use much processor time."""
        self.length = length
        if inspect.isgeneratorfunction(called(function)) or inspect.isasyncgenfunction(called(function)):
            raise ValueError("a function with yield cannot be a task: calling it runs nothing of it")
        self.is_async = is_async(function)
        limit_name, limit = either("time_limit", time_limit, "ttr", ttr)
        limit = TIME_LIMIT_S if limit is None else limit
        self.ttr_ms = 0 if limit == NO_LIMIT else _duration_ms(limit_name, limit, 1, TTR_MS_MAX)
        self.retries = whole("retries", retries, 0, RETRIES_MAX)
        self.retry_delay_ms = _duration_ms("retry_delay", retry_delay, 0, _DAY_MS)
        if retry_delay_max is None:
            retry_delay_max = max(300, self.retry_delay_ms / 1000)
        self.retry_delay_ms_max = _duration_ms(
            "retry_delay_max", retry_delay_max, self.retry_delay_ms, 30 * _DAY_MS
        )
        self.expires_ms = 0 if expires is None else _duration_ms("expires", expires, 1, 366 * _DAY_MS)
        self.queue = queue
        self.schedule, self.tz, self.catch_up = _schedule(schedule, tz, catch_up)
        self.overlap = check_overlap(overlap, catch_up)
        if schedule is None and overlap != "allow":
            raise ValueError("overlap goes with a schedule, and there is none")
        self.priority = whole("priority", priority, 0, PRIORITY_MAX)
        self.concurrency = 0 if concurrency is None else whole("concurrency", concurrency, 1, COUNT_MAX)
        self.starts, self.window_ms = (0, 0) if rate is None else parse_rate(rate)
        self.declared_rule = declared_rule(
            function,
            per,
            ordered,
            if_dead,
            unique,
            0 if debounce is None else _duration_ms("debounce", debounce, 1, WAIT_MS_MAX),
            0 if debounce_max is None else _duration_ms("debounce_max", debounce_max, 1, WAIT_MS_MAX),
            (self.concurrency, self.starts, self.window_ms),
            self.expires_ms,
        )
        """What holds for each value of the arguments, with the names that the user gave. Messages have ``per``."""
        if per is not None:
            self.concurrency = self.starts = self.window_ms = 0
        if self.declared_rule is not None:
            # A type hint may name a class that is defined later. Then the property ``per`` checks the rule.
            with suppress(InvalidHandler):
                rule_for_bodies(self.declared_rule, name, function)
        self.keep_result = keep_result
        self.keep_types = keep_types
        self.middleware: Sequence[Middleware] = ()
        self.owns_tasks = True
        """Whether the handler's submits are stored only when the handler has returned
        (oncekeeper/submits/owned.py)."""
        self.strategy: CheckStrategy | None = None
        self.check_function: Callable[..., Any] | None = None
        self._declared_delayed: Callable[..., Any] | None = None
        self.undo: Handler | None = None
        self.is_an_undo = False
        self.aliases: list[Handler] = []
        """The handlers of the same function under other names."""
        if isinstance(on_doubt, str):
            _one_of("on_doubt", on_doubt, POLICIES)
            self.on_doubt = on_doubt
        elif isinstance(on_doubt, CheckStrategy):
            self.on_doubt = "check"
            self.strategy = on_doubt
        else:
            raise ValueError(
                f"on_doubt={on_doubt!r} must be one of {', '.join(POLICIES)}, or a check strategy "
                "with the methods recording and took_effect"
            )
        if absent_after is None:
            absent_after = getattr(self.strategy, "absent_after", None)
        if absent_after is None:
            absent_after = ABSENT_AFTER_S
        absent_ms = _duration_ms("absent_after", absent_after, 0, ABSENT_AFTER_MS_MAX)
        self.absent_ms = absent_ms if self.on_doubt == "check" else 0
        self.errors = ErrorRule(
            name,
            on_doubt=self.on_doubt,
            strict=strict,
            retry_on=retry_on,
            give_up_on=give_up_on,
            doubt_on=doubt_on,
            absent_after_ms=self.absent_ms,
        )
        self.give_up_on = give_up_on if isinstance(give_up_on, tuple) else (give_up_on,)
        if kind == "pulled":
            self.length = "long"  # nodes claim only as many tasks as programs ask for
            if not self.ttr_ms:
                raise ValueError(
                    f'{limit_name}="none" is not possible with kind="pulled": only the time limit shows that '
                    "the program which fetched a task has died"
                )
            if keep_result:
                raise ValueError('keep_result=True is not possible with kind="pulled"')
            if self.strategy is not None or isolate or memory is not None or self.is_async:
                raise ValueError(
                    'with kind="pulled" another program runs the tasks, and never this function. So it '
                    "must not be async, nor have isolate, memory or a check strategy"
                )
        if self.is_async and kind == "cpu":
            raise ValueError('an async handler waits for others, so it must be kind="io"')
        if self.is_async and isolate:
            raise ValueError("isolate=True runs one task at a time, so the function must not be async")
        if not isinstance(isolate, bool):
            raise ValueError(f"isolate={isolate!r} must be True or False")
        if isolate:
            self.kind = "isolated"
        self.memory_bytes = 0 if memory is None else _memory_bytes(memory)
        if memory is not None and self.kind == "io":
            raise ValueError(
                f'memory={memory!r} needs isolate=True or kind="cpu": tasks on threads share their memory'
            )
        self.inline = inline
        if inline is not False:
            self._check_inline()

    def _check_inline(self) -> None:
        if self.inline is not True:
            raise ValueError(f"inline={self.inline!r} must be True or False")
        if self.on_doubt != "rerun":
            raise ValueError(
                'inline=True needs on_doubt="rerun": without a task, nothing keeps a step from running twice'
            )
        if self.kind != "io":
            raise ValueError(
                'inline=True shares the process of a workflow, so it must be kind="io", without isolate'
            )
        if self.concurrency or self.starts or self.declared_rule is not None:
            raise ValueError(
                "inline=True calls the step without a task, so it can have no concurrency, rate, per, ordered, "
                "unique or debounce"
            )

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
        except (Exception, SystemExit):  # noqa: BLE001 - its class may raise anything, and the task is done anyway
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


def is_async(function: Callable[..., Any]) -> bool:
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(called(function))


def _finished(value: object, wait: Callable[[Coroutine[Any, Any, Any]], Any] | None) -> object:
    """Returns what a coroutine returns, and any other value as it is."""
    if not inspect.iscoroutine(value):
        return value
    if wait is None:
        import asyncio  # not at the top: it is a tenth of the time that importing an application takes

        wait = asyncio.run
    return wait(value)


def _one_of(field: str, value: object, allowed: tuple[str, ...]) -> None:
    if value not in allowed:
        raise ValueError(f"{field}={value!r} must be one of {', '.join(allowed)}")


def _schedule(schedule: str | Every | None, tz: str, catch_up: str) -> tuple[str, str, str]:
    if schedule is None:
        if tz or catch_up != "latest":
            raise ValueError("tz and catch_up go with a schedule, and there is none")
        return "", "", catch_up
    return check(schedule, tz, catch_up)


def _duration_ms(field: str, given: Duration, low_ms: int, high_ms: int) -> int:
    try:
        ms = duration_ms(given)
    except ValueError:
        raise ValueError(f"{field}={given!r} {DURATION_RULE}") from None
    if not low_ms <= ms <= high_ms:
        raise ValueError(
            f"{field}={given!r} must be from {low_ms / 1000:.12g} to {high_ms / 1000:.12g} seconds"
        )
    return ms


def _memory_bytes(given: str | int) -> int:
    try:
        count = size_bytes(given)
    except ValueError as error:
        raise ValueError(f"memory={given!r} {error}") from None
    if not MEMORY_BYTES_MIN <= count <= MEMORY_BYTES_MAX:
        raise ValueError(f"memory={given!r} must be from 16MB to 1024GB")
    return count
