"""Decides whether a task took effect although its handler has raised.

A bank may take the money, and answer after the handler's timeout. So an error alone does not prove that there was
no effect, and the handler's check is asked before the task is tried again or becomes a dead letter:

    the error                  the check says yes    no        cannot tell    there is no check
    Retry, GiveUp, retry_on    (it is not asked: the task has failed)
    one of doubt_on            executed              failed    in doubt       in doubt
    a request got no answer    executed              failed    in doubt       failed
    any other                  executed              failed    failed         failed

In the two middle rows the request may still be on its way, and then a check's "no" only means "not yet". So the
check is asked until it says yes, or ``absent_after`` has passed. The task counts as running meanwhile. Therefore
nothing starts that must not run beside its request, and a crash during the wait leaves it in doubt.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from typing import TypeVar

from oncekeeper.context import CurrentTask, attempt_of, enter
from oncekeeper.errors import AlreadyExecuted, InDoubt, InvalidHandler, ResultLost, SecondTransaction
from oncekeeper.raised.reading import chain, is_a, one_line, single
from oncekeeper.raised.unanswered import is_unanswered
from oncekeeper.retries import GiveUp, Retry

T = TypeVar("T")
Exceptions = type[BaseException] | tuple[type[BaseException], ...]

NO_ANSWER = "no_answer"
FIRST_PAUSE_S = 0.25  # it doubles
POLL_S = 0.1  # a thread that waits gets TimeIsUp only when it runs Python code
_DECIDED = (Retry, GiveUp, InDoubt, AlreadyExecuted, SecondTransaction, InvalidHandler)

_log = logging.getLogger("oncekeeper.worker")


class CutShort(Exception):
    """Stands for an error that may strike at any line. It counts as a request that got no answer."""


class ErrorRule:
    """What the errors of one handler mean. Raises ValueError for a wrong option. Safe for threads."""

    def __init__(
        self,
        name: str,
        retry_on: Exceptions,
        give_up_on: Exceptions,
        doubt_on: Exceptions | str,
        absent_after_ms: int,
    ) -> None:
        self._name = name
        self._retry_on = _exceptions("retry_on", retry_on)
        self._give_up_on = _exceptions("give_up_on", give_up_on)
        if isinstance(doubt_on, str) and doubt_on != NO_ANSWER:
            raise ValueError(f'doubt_on={doubt_on!r} must be "{NO_ANSWER}", or exception classes')
        self._doubts_unanswered = isinstance(doubt_on, str)
        self._doubt_on = () if isinstance(doubt_on, str) else _exceptions("doubt_on", doubt_on)
        self.has_doubts = self._doubts_unanswered or bool(self._doubt_on)
        self.absent_after_ms = absent_after_ms
        self._has_warned = False

    # --- what an error says -------------------------------------------------------------------------------------

    def is_final(self, error: BaseException) -> bool:
        """Whether a task that has failed by ``error`` is not tried again, however many tries are left."""
        if isinstance(error, (Retry, GiveUp)):
            return isinstance(error, GiveUp)
        # An asyncio.TaskGroup raises the errors of its tasks in a group.
        errors = [each for each in single(error) if not isinstance(each, Retry)]
        if any(isinstance(each, self._give_up_on) for each in errors):
            return True
        if self._retry_on:
            return not all(isinstance(each, self._retry_on) for each in errors)
        return any(isinstance(each, ResultLost) and each._is_for_good for each in errors)

    def leaves_open(self, error: BaseException) -> bool:
        """Whether the error does not say if the task took effect."""
        if is_a(error, *_DECIDED):
            return False
        return self.is_doubted(error) or not all(is_a(each, Retry, *self._retry_on) for each in single(error))

    def is_doubted(self, error: BaseException) -> bool:
        """Whether ``doubt_on`` names the error, or one that led to it."""
        if self._doubts_unanswered:
            return is_unanswered(error)
        return any(is_a(each, *self._doubt_on) for each in chain(error))

    def as_cut_short(
        self, error: BaseException, cuts_short: Callable[[BaseException], bool]
    ) -> BaseException:
        """Returns a CutShort if ``cuts_short`` holds for the error or one that led to it, and else the error."""
        return CutShort(one_line(error)) if any(map(cuts_short, chain(error))) else error

    def _may_be_on_its_way(self, error: BaseException) -> bool:
        return is_a(error, CutShort) or is_unanswered(error) or self.is_doubted(error)

    def warn_of_retry(self, error: BaseException) -> None:
        """Call it if a task that must not run twice is tried again, and no check was asked."""
        if not self._has_warned and not is_a(error, Retry) and is_unanswered(error):
            self._has_warned = True
            _log.warning(
                "%s is tried again after a request that got no answer (%s). If the request has arrived, the "
                'task takes effect twice. Give the handler doubt_on="%s", or raise Retry if another try is '
                "harmless. (Said once in each process.)",
                self._name,
                one_line(error),
                NO_ANSWER,
            )

    # --- asking the check ---------------------------------------------------------------------------------------

    def decide(self, task: CurrentTask, error: BaseException, ask: Callable[[], T] | None) -> T | None:
        """Returns the answer of the check ``ask`` if the task took effect, and None if it has failed. Raises
        InDoubt. It blocks."""
        if not self.leaves_open(error):
            return None
        if ask is None:
            if self.is_doubted(error):
                raise InDoubt(f"it raised an error of doubt_on: {one_line(error)}") from error
            return None
        host = attempt_of(task).host
        if host is None or host.steward is None:  # a test, whose time and database are those of this thread
            return self.conclude(error, _answer_of(ask))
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

    def pauses_s(self, task: CurrentTask, error: BaseException) -> Iterator[float]:
        """Yields how long to wait before each call of the check. Each call gets the task's whole time limit."""
        until_s = time.monotonic() + (self.absent_after_ms / 1000 if self._may_be_on_its_way(error) else 0)
        pause_s = 0.0
        while True:
            left_s = max(0.0, until_s - time.monotonic())
            task.extend(min(pause_s, left_s) + task.ttr_ms / 1000)
            yield min(pause_s, left_s)
            if left_s <= pause_s:  # only a call that began after the end counts: an earlier one may be slow
                return
            pause_s = max(FIRST_PAUSE_S, 2 * pause_s)

    def conclude(self, error: BaseException, answer: T | None) -> T | None:
        """Takes the check's last answer. Returns and raises as ``decide``."""
        if answer is None and self._may_be_on_its_way(error):
            raise InDoubt(
                f"a request got no answer, and the check cannot tell yet: {one_line(error)}"
            ) from error
        if answer:
            _log.warning("%s", found_note(error))
        return answer or None


def found_note(error: BaseException) -> str:
    return f"its check found its effect, although it raised {one_line(error)}"


def ask_apart(task: CurrentTask, ask: Callable[[], T]) -> Future[T | None]:
    """Calls the check on a new thread. The handler's own thread may still have an open transaction, and there the
    check would find rows that are never committed."""
    answer: Future[T | None] = Future()
    answer.set_running_or_notify_cancel()
    host = attempt_of(task).host
    assert host is not None, "a worker runs the task"

    def as_the_task() -> T | None:
        enter(task)
        return _answer_of(ask)

    def run() -> None:
        try:
            answer.set_result(host.in_new_context(as_the_task))
        except InDoubt as error:
            answer.set_exception(error)
        finally:
            if not answer.done():  # the check has raised SystemExit, for example
                answer.set_result(None)
            host.at_thread_stop()

    threading.Thread(target=run, name="check", daemon=True).start()
    return answer


def _answer_of(ask: Callable[[], T]) -> T | None:
    try:
        return ask()
    except InDoubt:
        raise
    except Exception as error:  # noqa: BLE001 - a check that raises cannot tell
        _log.warning("its check raised: %s", one_line(error))
        return None


def _exceptions(field: str, given: Exceptions) -> tuple[type[BaseException], ...]:
    classes = given if isinstance(given, tuple) else (given,)
    for each in classes:
        if not (isinstance(each, type) and issubclass(each, BaseException)):
            raise ValueError(f"{field}={each!r} must be an exception class, or a tuple of such classes")
    return classes
