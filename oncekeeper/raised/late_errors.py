"""Decides what an error means that comes after a handler has returned: in middleware, or in a framework's teardown.

Most of these errors say nothing about the task, as when its metrics cannot be sent, and are only logged. But such
code may also commit what the handler has written. If that fails, the task must not count as executed.
"""

from __future__ import annotations

from oncekeeper.context import CurrentTask
from oncekeeper.errors import InDoubt
from oncekeeper.raised.reading import chain, field_of, is_a, one_line

_OF_DATABASES = frozenset({"DatabaseError", "InterfaceError", "SQLAlchemyError"})
"""The base classes of the errors that a commit may raise. PEP 249 gives the first two names to every driver."""


def doubt_after_return(task: CurrentTask, error: BaseException, where: str) -> InDoubt | None:
    """Returns the error that puts the task in doubt. None: it counts as executed, as it always does without
    ``strict``. ``where`` names the code that has raised ``error``."""
    if not task.strict or not any(is_a(each, InDoubt) or _is_of_database(each) for each in chain(error)):
        return None
    doubt = InDoubt(f"it has returned, but {where} may not have committed its writes: {one_line(error)}")
    doubt.__cause__ = error
    return doubt


def _is_of_database(error: BaseException) -> bool:
    kinds = field_of(type, "__mro__", type(error))
    return any(field_of(type, "__name__", kind) in _OF_DATABASES for kind in kinds)
