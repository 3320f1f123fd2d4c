"""What the run of a handler and the call of its check both need: the task's RunningAttempt, and its submits.

``attempt.owned`` has the submits that wait for the end of the user's function. The *host* is what the worker's
process offers to its tasks, such as its way to the log.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from oncekeeper.context import (
    ATTEMPT,
    CurrentTask,
    Holding,
    RunningAttempt,
    TaskHost,
)
from oncekeeper.errors import (
    AlreadyExecuted,
    InDoubt,
    InvalidHandler,
    InvalidTask,
)
from oncekeeper.raised.reading import one_line
from oncekeeper.submits.owned import OwnedTasks

hosts: list[TaskHost] = []
"""Tasks that begin now get the last host of this list. It is empty in a process that is not a worker."""


def attach(task: CurrentTask, holding: Holding) -> RunningAttempt:
    """Gives the task a new RunningAttempt. ``holding``: whether and how its submits are kept back."""
    attempt = task.__dict__[ATTEMPT] = RunningAttempt(hosts[-1], holding)
    return attempt


def take_owned(attempt: RunningAttempt) -> OwnedTasks | None:
    """Removes the submits from the attempt, and returns them. They refer back to their task, and this cycle would
    keep them in memory until the garbage collector runs."""
    owned: OwnedTasks | None = attempt.owned
    attempt.owned = None
    return owned if owned is not None and owned.is_of_this_process else None


@contextmanager
def storing_submits() -> Iterator[None]:
    """For a block that stores submits after the task's effect. No error of it may lead to a plain retry."""
    try:
        yield
    except AlreadyExecuted:
        raise
    except InvalidTask as error:
        raise InvalidHandler(f"it took effect, but what it submitted was refused: {error}") from error
    except Exception as error:
        raise InDoubt(f"it ended, but what it submitted could not be stored: {one_line(error)}") from error
