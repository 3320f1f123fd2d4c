"""Calls a handler's check, which says whether a task took effect, and stores what follows from its answer.

A handler's submits must exist exactly if it took effect. While it runs, the log has only *notes* of them, which are
no tasks yet. When it returns, they become tasks, together with a row (the mark) that says that it has returned. If
it crashes or raises before that, the check decides whether the notes become tasks.

``attempt.holding`` says how submits are kept back: NOTED in the log, HELD only in memory, or not at all (NONE).
``hosts[-1].results`` is this process's way to notes, marks and results; ``hosts`` is empty outside of a worker.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from oncekeeper.context import (
    CurrentTask,
    Holding,
    Phase,
)
from oncekeeper.errors import (
    AlreadyExecuted,
    InDoubt,
)
from oncekeeper.handlers import Handler
from oncekeeper.raised.asking import CheckNotTrusted
from oncekeeper.raised.reading import one_line
from oncekeeper.submits.owned import OwnedTasks
from oncekeeper.worker.attempts import attach, hosts, storing_submits, take_owned

Check = Callable[..., bool | None]

_RESULT_LOST = "its result may be lost, though it took effect"
_log = logging.getLogger("oncekeeper.worker")


class CheckRunner:
    """``check(task, arguments, wait)`` works as ``Handler.check`` does: it returns whether the task took effect, or
    None if it cannot tell. ``wait`` runs the coroutine of an async check to its end. An ``ask`` is such a call with
    its arguments bound.

    The user's check may also answer ``Found(result)``. Then the call itself stores that result, if the task's
    result is to be kept, and returns True."""

    def __init__(self, handler: Handler, check: Check, holding: Holding) -> None:
        self._handler = handler
        self._check = check
        self._holding = holding
        """How the submits of the handler itself are kept back."""

    def check(
        self,
        task: CurrentTask,
        arguments: Any,
        wait: Callable[..., Any] | None,
        after_error: bool,
        has_waited: bool,
    ) -> bool | None:
        """Stores what the handler had submitted if the check answers True. The check may submit tasks itself; then
        these are stored instead. If the log knows that the handler has returned, the answer is always True, and
        the check is called only if a result is to be kept.

        ``after_error``: the handler has just raised in this process, so a later call may still answer True.
        ``has_waited``: the handler's ``absent_after`` has passed. Until then, a later call may answer True."""
        if not hosts:
            return self._check(task, arguments, wait)
        attempt = attach(task, Holding.NONE)
        results = hosts[-1].results
        if self._holding is Holding.NONE:
            return self._check(task, arguments, wait)
        has_returned = not after_error and results.has_returned(task)
        if has_returned and not self._handler.keeps_result_of(task):
            return True
        attempt.holding = Holding.HELD
        attempt.phase = Phase.RUNNING
        ask = partial(self._check, task, arguments, wait)
        try:
            answer = _answer_or_none(ask, _RESULT_LOST) if has_returned else ask()
        finally:
            attempt.phase = Phase.ENDED
            owned = take_owned(attempt)
        if has_returned:
            return True
        if answer and owned is not None and not owned.is_empty:
            with suppress(AlreadyExecuted), storing_submits():
                owned.store()
        elif answer:
            results.store_noted(task, task.fence)
        elif answer is False and not after_error and (has_waited or not self._handler.absent_ms):
            results.erase_noted(task)
        return answer

    def look_for_mark(self, task: CurrentTask, ask: Callable[[], bool | None]) -> None:
        """Raises AlreadyExecuted if an earlier attempt has returned, and what it submitted is stored."""
        if self._holding is not Holding.NONE and hosts[-1].results.has_returned(task):
            self.find_result(task, ask)  # a worker of release 0.1.0 stores the result after the mark
            raise AlreadyExecuted(f"task {task.id_text} has returned before, and what it submitted is stored")

    def find_result(self, task: CurrentTask, ask: Callable[[], bool | None]) -> None:
        """Asks the check for the result of an earlier attempt, because only the check can know it. Tasks that the
        check submits are dropped, because that attempt has already submitted them. But with ``Holding.NONE``
        nothing is kept back, so they are stored at once."""
        if not self._handler.keeps_result_of(task):
            return
        attempt = attach(task, Holding.NONE if self._holding is Holding.NONE else Holding.HELD)
        attempt.phase = Phase.RUNNING
        try:
            # If the check raises, the task is executed anyway, and the tasks after it learn of the lost result.
            _answer_or_none(ask, _RESULT_LOST)
        finally:
            attempt.phase = Phase.ENDED
            attempt.owned = None


def is_committed(task: CurrentTask, owned: OwnedTasks, ask: Callable[[], bool | None]) -> bool:
    """Asks ``checks.sql`` whether this attempt or an earlier one has committed the effect.

    ``owned.took_effect``: this attempt has seen its own commit succeed. Raises InDoubt if the check then does not
    confirm the effect."""
    if not owned.took_effect and task.attempt == 1:
        return False
    answer = _answer_or_none(ask, "it is not known whether the effect is committed")
    if owned.took_effect and not answer:
        raise InDoubt("it raised after its commit, and the check cannot tell whether the effect is whole")
    return bool(answer)


def _answer_or_none(ask: Callable[[], bool | None], outcome: str) -> bool | None:
    """Calls the check. If it raises, this logs the error with its ``outcome``. Only CheckNotTrusted passes."""
    try:
        return ask()
    except CheckNotTrusted:
        raise
    except Exception as error:  # noqa: BLE001 - also from the function given to checks.sql(result=...)
        _log.warning("its check raised, so %s: %s", outcome, one_line(error), exc_info=error)
        return None
