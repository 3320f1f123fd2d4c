"""Checks the options of ``@app.task``, and converts them to the units that nodes and workers use."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from oncekeeper.check_strategy import CheckStrategy
from oncekeeper.conversion.flags import as_flag
from oncekeeper.conversion.parameters import called
from oncekeeper.declarations.limits import COUNT_MAX, parse_rate, whole
from oncekeeper.declarations.per_value import declared_rule, rule_for_bodies
from oncekeeper.declarations.task_options import KINDS, LENGTHS, POLICIES
from oncekeeper.dedup.value_rules import WAIT_MS_MAX
from oncekeeper.errors import (
    InvalidHandler,
)
from oncekeeper.message.envelope import PRIORITY_MAX, TTR_MS_MAX
from oncekeeper.raised.error_rule import ErrorRule, Exceptions
from oncekeeper.schedules import Every, check, check_overlap
from oncekeeper.text.hints import either
from oncekeeper.text.units import DURATION_RULE, NO_LIMIT, Duration, duration_ms, size_bytes

TIME_LIMIT_S = 30
RETRIES_MAX = 1000
MEMORY_BYTES_MIN = 16 * 1000**2
MEMORY_BYTES_MAX = 1024 * 1000**3
ABSENT_AFTER_S = 10
ABSENT_AFTER_MS_MAX = 3_600_000
_DAY_MS = 86_400_000


class CheckedOptions:
    """A function and its options. An attribute without a comment has the meaning of the option of that name, which
    ``App.task`` explains. For a limit, 0 means that there is none.

    Raises ValueError for a wrong option. ``App`` adds the handler's name to the message.
    """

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
        """Whether an exception that no option names puts the task in doubt, in place of a retry. That holds for
        ``on_doubt="hold"``; oncekeeper/raised/error_rule.py has the other cases. A strict handler also refuses an
        argument that would arrive changed."""
        self.name = name
        self.function = function
        self.kind = kind or "io"
        """Where it runs: one of KINDS, or "isolated" for a process of its own."""
        self.stays = kind == "io"
        """Whether ``kind="io"`` was stated. Then it stays with the other I/O handlers, even if it turns out to use
        much processor time. This has no effect with ``isolate``."""
        self.length = length
        """With "long", nodes claim a task only when a worker has room to start it. With "short", they measure the
        tasks, and may claim ahead if these are quick."""
        if inspect.isgeneratorfunction(called(function)) or inspect.isasyncgenfunction(called(function)):
            raise ValueError("a function with yield cannot be a task: calling it runs nothing of it")
        self.is_async = is_async(function)
        limit_name, limit = either("time_limit", time_limit, "ttr", ttr)
        limit = TIME_LIMIT_S if limit is None else limit
        self.ttr_ms = 0 if limit == NO_LIMIT else _duration_ms(limit_name, limit, 1, TTR_MS_MAX)
        """The time limit of an attempt."""
        self.retries = whole("retries", retries, 0, RETRIES_MAX)
        self.retry_delay_ms = _duration_ms("retry_delay", retry_delay, 0, _DAY_MS)
        if retry_delay_max is None:
            retry_delay_max = max(300, self.retry_delay_ms / 1000)
        self.retry_delay_ms_max = _duration_ms(
            "retry_delay_max", retry_delay_max, self.retry_delay_ms, 30 * _DAY_MS
        )
        self.expires_ms = 0 if expires is None else _duration_ms("expires", expires, 1, 366 * _DAY_MS)
        """A task that has not started within this time is cancelled. The time counts from the submit, or for a
        delayed task from when it was due."""
        self.queue = queue
        self.schedule, self.tz, self.catch_up = _schedule(schedule, tz, catch_up)
        self.overlap = check_overlap(overlap, catch_up)
        if schedule is None and overlap != "allow":
            raise ValueError("overlap goes with a schedule, and there is none")
        self.priority = whole("priority", priority, 0, PRIORITY_MAX)
        """Tasks with a higher number go first in their queue."""
        self.concurrency = 0 if concurrency is None else whole("concurrency", concurrency, 1, COUNT_MAX)
        self.starts, self.window_ms = (0, 0) if rate is None else parse_rate(rate)
        """The rate: at most so many starts in a window of this length."""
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
        """The options that hold for each value of the arguments in ``per``, such as for each customer. It has the
        names of the parameters, while ``Handler.per`` has those of the fields in a task's JSON."""
        if per is not None:  # then these limits are in the rule, and do not hold for the handler as a whole
            self.concurrency = self.starts = self.window_ms = 0
        if self.declared_rule is not None:
            # A type hint may name a class that is defined later. Then ``Handler.per`` checks the rule.
            with suppress(InvalidHandler):
                rule_for_bodies(self.declared_rule, name, function)
        self.keep_result = as_flag("keep_result", keep_result, strict=strict)
        self.keep_types = as_flag("keep_types", keep_types, strict=strict)
        """Whether arguments and results keep types that JSON lacks, such as sets, also where no hint names them."""
        self.strategy: CheckStrategy | None = None
        """The ready-made check that was given as ``on_doubt``, such as ``checks.sql``."""
        if isinstance(on_doubt, str):
            _one_of("on_doubt", on_doubt, POLICIES)
            self.on_doubt = on_doubt
            """What happens to a task that may or may not have taken effect: "hold" it for a person, "rerun" it,
            "skip" it (it counts as executed), or ask its "check"."""
        elif isinstance(on_doubt, CheckStrategy):
            self.on_doubt = "check"
            self.strategy = on_doubt
        else:
            raise ValueError(
                f"on_doubt={on_doubt!r} must be one of {', '.join(POLICIES)}, or a check strategy "
                'such as checks.sql(engine). For a function of your own, write on_doubt="check", and decorate it '
                "with the task's .check"
            )
        if absent_after is None:
            absent_after = getattr(self.strategy, "absent_after", None)
        if absent_after is None:
            absent_after = ABSENT_AFTER_S
        absent_ms = _duration_ms("absent_after", absent_after, 0, ABSENT_AFTER_MS_MAX)
        self.absent_ms = absent_ms if self.on_doubt == "check" else 0
        """``absent_after``: this time must pass after the attempt's end before a check's "no effect" counts. Until
        then, a request of the attempt may still take effect."""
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


def is_async(function: Callable[..., Any]) -> bool:
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(called(function))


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
