"""What a group of errors means for the task whose handler has raised it."""

from __future__ import annotations

from oncekeeper.errors import (
    AlreadyExecuted,
    InDoubt,
    SecondTransaction,
    TimeIsUp,
)
from oncekeeper.raised.error_rule import ErrorRule
from oncekeeper.raised.reading import single
from oncekeeper.retries import GiveUp, Retry


def decisive(group: BaseException, rule: ErrorRule) -> BaseException:
    """Returns the error in a group that says how the task ended, or else the group.

    If one part of the handler is in doubt, so is the task, whatever the others say."""
    errors = tuple(single(group))
    kinds = [TimeIsUp, InDoubt, SecondTransaction, AlreadyExecuted]
    if not rule.is_in_doubt(group):
        kinds.append(GiveUp)
    for kind in kinds:
        for error in errors:
            if isinstance(error, kind):
                return error
    return errors[0] if all(isinstance(error, Retry) for error in errors) else group
