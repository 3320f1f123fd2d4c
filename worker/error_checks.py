"""Asks a handler's check after the handler has raised. oncekeeper/raised/error_rule.py says when, and why.

The check must see what it would see after a crash. So it runs after the middleware and a framework's teardown, in
a context of its own, and gets the arguments as they were submitted: the handler may have changed its own.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

from msgspec.structs import replace

from oncekeeper.check_strategy import Found
from oncekeeper.context import CurrentTask, attempt_of, enter
from oncekeeper.errors import InDoubt
from oncekeeper.raised.asking import CheckNotTrusted, ask_apart
from oncekeeper.raised.error_rule import ErrorRule, found_note
from oncekeeper.raised.reading import one_line
from oncekeeper.worker.attempt_runner import NO_RESULT, Noted
from oncekeeper.worker.failures import is_by_interruption, is_by_shortage
from oncekeeper.worker.forks import forked
from oncekeeper.worker.handlers import Calls

Check = Callable[..., bool | None]

CHECKS_MAX = 32
"""How many checks of one async handler run at once. Thousands of its tasks may fail in the same moment."""


def with_error_checks(calls: Calls, check: Check) -> Calls:
    """Returns calls whose ``run`` does ``after_error``."""
    if (errors := calls.errors) is None:
        return calls
    turns = asyncio.Semaphore(CHECKS_MAX)

    def run(task: CurrentTask, given: tuple[Any, bytes]) -> Any:
        try:
            return calls.run(task, given[0])
        except BaseException as error:
            enter(task)
            if (noted := after_error(calls, task, given[1], error, check)) is None:
                raise
            return noted

    async def run_async(task: CurrentTask, given: tuple[Any, bytes]) -> Any:
        try:
            return await calls.run(task, given[0])
        except BaseException as error:
            if _is_stopped(error) or not _is_open(errors, error):
                raise
            enter(task)
            answer: Found | bool | None = None
            for pause_s in errors.pauses_s(task, error):
                await asyncio.sleep(pause_s)
                async with turns:
                    asked = ask_apart(task, partial(_ask, calls, task, given[1], error, check))
                    if answer := await asyncio.wrap_future(asked):
                        break
            if (noted := _noted(answer if errors.conclude(error, answer) else None, error)) is None:
                raise
            return noted

    return replace(
        calls,
        decode=lambda body: (calls.decode(body), body),
        run=run_async if calls.info.is_async else run,
        check=lambda task, given, **options: calls.check(task, given[0], **options),
    )


def after_error(
    calls: Calls, task: CurrentTask, body: bytes, error: BaseException, check: Check
) -> Noted | None:
    """Returns the task's result if it took effect, and None if ``error`` says how it ended. Raises InDoubt."""
    if calls.errors is None or not _is_open(calls.errors, error):
        return None
    return _noted(calls.errors.decide(task, error, partial(_ask, calls, task, body, error, check)), error)


def wait_ms(calls: Calls, error: BaseException) -> int:
    """Returns for how long a worker goes on asking a check that finds no effect after this error."""
    return calls.errors.wait_ms(error) if calls.errors is not None and _is_open(calls.errors, error) else 0


def _is_stopped(error: BaseException) -> bool:
    """Whether the running coroutine was ended from outside. What it awaits may be cancelled, too."""
    if type(error) is asyncio.CancelledError and (running := asyncio.current_task()) is not None:
        return running.cancelling() > 0
    return type(error) is GeneratorExit


def _is_open(errors: ErrorRule, error: BaseException) -> bool:
    is_in_doubt = is_by_interruption(error) or is_by_shortage(error)
    return not forked and not is_in_doubt and errors.leaves_open(error)


def _ask(
    calls: Calls, task: CurrentTask, body: bytes, raised: BaseException, check: Check
) -> Found | bool | None:
    checked = replace(task)  # what the handler's threads still submit must not count as the check's
    try:
        answer = check(checked, calls.decode(body), after_error=True)
    except CheckNotTrusted as reason:
        raise InDoubt(f"{reason}. It had raised {one_line(raised)}") from raised
    except Exception as error:
        if attempt_of(checked).found:
            raise InDoubt(
                f"its check found its effect, but that could not be stored: {one_line(error)}"
            ) from error
        raise
    return attempt_of(checked).found or answer


def _noted(answer: Found | bool | None, error: BaseException) -> Noted | None:
    if not answer:
        return None
    return Noted(answer.result if isinstance(answer, Found) else NO_RESULT, found_note(error))
