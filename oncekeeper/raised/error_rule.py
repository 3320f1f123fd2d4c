"""Decides what becomes of a task whose handler has raised.

A task runs again only on evidence that the attempt had no effect, or because its author has said so. The class of
an error is no such evidence: an earlier request of the attempt may have gone through, or may still be on its way.

    the error                   with a check: yes    no        cannot tell    without a check
    Retry, GiveUp, retry_on     (it is not asked: the task has failed)        failed
    one of doubt_on             executed             failed    in doubt       in doubt
    give_up_on                  executed             failed    in doubt       failed
    marked by ``no_effect``     executed             failed    failed         failed
    any other                   executed             failed    in doubt       in doubt if strict, else failed

With ``strict`` and ``on_doubt="skip"``, any other error makes a dead letter at once.

A check's "no" may only mean "not yet". So the check is asked until it says yes, or ``absent_after`` has passed. The
task counts as running meanwhile. Therefore nothing starts that must not run beside its request, and a crash during
the wait leaves it in doubt.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator
from concurrent.futures import wait
from enum import Enum
from typing import cast

from oncekeeper.context import CurrentTask, attempt_of
from oncekeeper.errors import AlreadyExecuted, InDoubt, InvalidHandler, ResultLost, SecondTransaction
from oncekeeper.raised.asking import answer_of, ask_apart
from oncekeeper.raised.late_errors import doubt_after_return
from oncekeeper.raised.reading import chain, field_of, is_a, one_line, single
from oncekeeper.raised.unanswered import is_unanswered
from oncekeeper.retries import GiveUp, Retry

Exceptions = type[BaseException] | tuple[type[BaseException], ...]

NO_ANSWER = "no_answer"
FIRST_PAUSE_S = 0.25  # it doubles
POLL_S = 0.1  # a thread that waits gets TimeIsUp only when it runs Python code
ADVICE = "oncekeeper_advice"
"""An attribute of the log records that advise on a handler's options. The pytest plugin repeats them."""
_DECIDED = (Retry, GiveUp, InDoubt, AlreadyExecuted, SecondTransaction, InvalidHandler)
_NO_EFFECT = "_oncekeeper_no_effect"

_log = logging.getLogger("oncekeeper.worker")


class ErrorOutcome(Enum):
    """What an error means once the check, if there is one, has found no effect."""

    RETRY = 1  # if the task has a retry left
    FINAL = 2
    DOUBT = 3


class CutShort(Exception):
    """Stands for an error that may strike at any line, so that the check is asked whatever its class is."""


_STRICT_OUTCOMES = {"hold": ErrorOutcome.DOUBT, "skip": ErrorOutcome.FINAL}
"""What ``strict`` makes of an error that no option names. In doubt, "skip" would count the task as executed: nobody
would see that every task of a handler fails, and their dependents would start."""


def no_effect[E: BaseException](error: E) -> E:
    """Marks an error as evidence that the attempt had no effect: the handler has not begun, or a program in
    another language has said so. Returns the error."""
    field_of(BaseException, "__dict__", error)[_NO_EFFECT] = True
    return error


def _is_evidence(error: BaseException) -> bool:
    return _NO_EFFECT in field_of(BaseException, "__dict__", error)


class ErrorRule:
    """What the errors of one handler mean. Raises ValueError for a wrong option. Safe for threads."""

    def __init__(
        self,
        name: str,
        *,
        on_doubt: str,
        strict: bool,
        retry_on: Exceptions,
        give_up_on: Exceptions,
        doubt_on: Exceptions | str,
        absent_after_ms: int,
    ) -> None:
        self._name = name
        self._has_check = on_doubt == "check"
        self._must_not_repeat = on_doubt in ("hold", "skip")
        self._unexpected = _STRICT_OUTCOMES.get(on_doubt) if strict else None
        self._retry_on = _exceptions("retry_on", retry_on)
        self._give_up_on = _exceptions("give_up_on", give_up_on)
        if isinstance(doubt_on, str) and doubt_on != NO_ANSWER:
            raise ValueError(f'doubt_on={doubt_on!r} must be "{NO_ANSWER}", or exception classes')
        self._doubts_unanswered = isinstance(doubt_on, str)
        self._doubt_on = () if isinstance(doubt_on, str) else _exceptions("doubt_on", doubt_on)
        self._absent_after_ms = absent_after_ms
        self._has_warned = False

    # --- what an error says -------------------------------------------------------------------------------------

    def outcome(self, error: BaseException) -> ErrorOutcome:
        if self.is_in_doubt(error):
            return ErrorOutcome.DOUBT
        return ErrorOutcome.FINAL if self.is_final(error) else ErrorOutcome.RETRY

    def is_in_doubt(self, error: BaseException) -> bool:
        """Whether the error leaves the task in doubt, because there is no check to ask."""
        if self._has_check or is_a(error, *_DECIDED) or _is_evidence(error):
            return False
        if self._is_doubted(error):
            return True
        return self._unexpected is ErrorOutcome.DOUBT and not self._is_named(error)

    def _is_named(self, error: BaseException) -> bool:
        return _are_all(error, Retry, GiveUp, *self._retry_on, *self._give_up_on)

    def is_final(self, error: BaseException) -> bool:
        """Whether a task that has failed by ``error`` is not tried again, however many tries are left."""
        if is_a(error, Retry, GiveUp):
            return is_a(error, GiveUp)
        if self._unexpected is ErrorOutcome.FINAL and not (self._is_named(error) or _is_evidence(error)):
            return True
        # An asyncio.TaskGroup raises the errors of its tasks in a group.
        errors = [each for each in single(error) if not is_a(each, Retry)]
        if any(is_a(each, *self._give_up_on) for each in errors):
            return True
        if self._retry_on:
            return not all(is_a(each, *self._retry_on) for each in errors)
        return any(is_a(each, ResultLost) and cast(ResultLost, each)._is_for_good for each in errors)

    def leaves_open(self, error: BaseException) -> bool:
        """Whether the error does not say if the task took effect, so that a check has to."""
        if is_a(error, *_DECIDED):
            return False
        return not _are_all(error, Retry, *self._retry_on) or self._is_doubted(error)

    def _is_doubted(self, error: BaseException) -> bool:
        """Whether ``doubt_on`` names the error, or one that led to it."""
        if self._doubts_unanswered:
            return is_unanswered(error)
        return any(is_a(each, *self._doubt_on) for each in chain(error))

    def as_cut_short(
        self, error: BaseException, cuts_short: Callable[[BaseException], bool]
    ) -> BaseException:
        """Returns a CutShort if ``cuts_short`` holds for the error or one that led to it, and else the error."""
        return CutShort(one_line(error)) if any(map(cuts_short, chain(error))) else error

    doubt_after_return = staticmethod(doubt_after_return)
    """For adapters, whose frameworks run hooks after a task's code has returned."""

    # --- advice -------------------------------------------------------------------------------------------------

    def advise_on_retry(self, error: BaseException) -> None:
        """Call it if the task is tried again, and no check was asked. Warns once if that may repeat an effect."""
        if self._has_warned or is_a(error, Retry) or _is_evidence(error):
            return
        if _are_all(error, Retry, *self._retry_on):
            self.advise_on_asked_retry(error)
        elif self._must_not_repeat:
            self._warn(
                f"{self._name} raised {one_line(error)}, and is tried again. What it did before the error "
                "happens again, so it may take effect twice. With App(..., strict=True) such a task is not tried "
                'again. If a repeat does no harm, say so with on_doubt="rerun", or name the error in retry_on.'
            )

    def advise_on_asked_retry(self, error: BaseException) -> None:
        """Like ``advise_on_retry``, for a retry that the author has asked for, perhaps too broadly."""
        if not self._has_warned and (self._must_not_repeat or self._has_check) and is_unanswered(error):
            self._warn(
                f"{self._name} is tried again after a request that got no answer ({one_line(error)}). If the "
                f'request has arrived, the task takes effect twice. Give the handler doubt_on="{NO_ANSWER}", or '
                'on_doubt="rerun" if a repeat does no harm.'
            )

    def _warn(self, advice: str) -> None:
        self._has_warned = True
        _log.warning("%s (Said once in each process.)", advice, extra={ADVICE: advice})

    # --- asking the check ---------------------------------------------------------------------------------------

    def decide[T](self, task: CurrentTask, error: BaseException, ask: Callable[[], T] | None) -> T | None:
        """Returns the answer of the check ``ask`` if the task took effect, and None if it has failed. Raises
        InDoubt. It blocks."""
        if not self.leaves_open(error):
            return None
        if ask is None:
            if self._is_doubted(error):
                raise InDoubt(f"it raised an error of doubt_on: {one_line(error)}") from error
            return None
        host = attempt_of(task).host
        if host is None or host.steward is None:  # a test, whose time and database are those of this thread
            return self.conclude(error, answer_of(ask))
        answer = None
        for pause_s in self.pauses_s(task, error):
            until_s = time.monotonic() + pause_s
            while (left_s := until_s - time.monotonic()) > 0:
                time.sleep(min(left_s, POLL_S))
            asked = ask_apart(task, ask)
            while not asked.done():
                wait((asked,), POLL_S)
            if answer := asked.result():
                break
        return self.conclude(error, answer)

    def wait_ms(self, error: BaseException) -> int:
        """Returns for how long after this error a check's "no" does not count."""
        return 0 if _is_evidence(error) else self._absent_after_ms

    def pauses_s(self, task: CurrentTask, error: BaseException) -> Iterator[float]:
        """Yields how long to wait before each call of the check. Each call gets the task's whole time limit."""
        task.extend(task.ttr_ms / 1000)
        yield 0
        if not (wait_ms := self.wait_ms(error)):
            return
        # Count from the first answer, as checks.http does.
        until_s = time.monotonic() + wait_ms / 1000
        pause_s = FIRST_PAUSE_S
        while True:
            left_s = max(0.0, until_s - time.monotonic())
            task.extend(min(pause_s, left_s) + task.ttr_ms / 1000)
            yield min(pause_s, left_s)
            if left_s <= pause_s:  # only a call that began after the end counts: an earlier one may be slow
                return
            pause_s *= 2

    def conclude[T](self, error: BaseException, answer: T | None) -> T | None:
        """Takes the check's last answer. Returns and raises as ``decide``."""
        if answer is None and not _is_evidence(error):
            raise InDoubt(f"its check cannot tell whether it took effect before {one_line(error)}") from error
        if answer:
            _log.warning("%s", found_note(error))
        return answer or None


def found_note(error: BaseException) -> str:
    return f"its check found its effect, although it raised {one_line(error)}"


def _are_all(error: BaseException, *kinds: type) -> bool:
    return all(is_a(each, *kinds) for each in single(error))


def _exceptions(field: str, given: Exceptions) -> tuple[type[BaseException], ...]:
    classes = given if isinstance(given, tuple) else (given,)
    for each in classes:
        if not (isinstance(each, type) and issubclass(each, BaseException)):
            raise ValueError(f"{field}={each!r} must be an exception class, or a tuple of such classes")
    return classes
