"""Calls a handler's check in the process in which the handler has just raised."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from concurrent.futures import Future

from oncekeeper.context import CurrentTask, RunningAttempt, attempt_of, enter
from oncekeeper.errors import InDoubt
from oncekeeper.raised.reading import one_line

_log = logging.getLogger("oncekeeper.worker")


class CheckNotTrusted(InDoubt):
    """Takes the place of a check's answer, or of its error, in a process in which neither can be trusted."""


def distrust_if_interrupted(attempt: RunningAttempt) -> None:
    """Call it when a check has ended, and before its answer is used. Raises CheckNotTrusted if a thread of this
    process was interrupted, because that may have damaged what the check relies on."""
    if attempt.host is not None and attempt.host.has_interrupted:
        attempt.found = False
        raise CheckNotTrusted(
            "its check's answer did not count, because TimeIsUp had interrupted a task in the same process"
        )


def ask_apart[T](task: CurrentTask, ask: Callable[[], T]) -> Future[T | None]:
    """Calls the check on a new thread. The handler's own thread may still have an open transaction, and there the
    check would find rows that are never committed."""
    answer: Future[T | None] = Future()
    answer.set_running_or_notify_cancel()
    host = attempt_of(task).host
    assert host is not None, "a worker runs the task"

    def as_the_task() -> T | None:
        enter(task)
        return answer_of(ask)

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


def answer_of[T](ask: Callable[[], T]) -> T | None:
    try:
        return ask()
    except InDoubt:
        raise
    except Exception as error:  # noqa: BLE001 - a check that raises cannot tell
        _log.warning("its check raised: %s", one_line(error))
        return None
