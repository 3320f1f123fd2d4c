"""Decides what an error means that comes after a handler has returned: in middleware, or in a framework's teardown.

Most of these errors say nothing about the task, as when its metrics cannot be sent, and are only logged. But such
code may also commit what the handler has written. If that fails, the task must not count as executed.
"""

from __future__ import annotations

from oncekeeper.context import CurrentTask, attempt_of
from oncekeeper.errors import InDoubt
from oncekeeper.raised.reading import chain, field_of, frames, is_a, module_of, one_line

_OF_DATABASES = frozenset({"DatabaseError", "InterfaceError", "SQLAlchemyError"})
"""The base classes of the errors that a commit may raise. PEP 249 gives the first two names to every driver."""
_CLEAN_UPS = frozenset({"close", "rollback", "do_rollback"})
"""An error in these functions of SQLAlchemy says nothing of a commit."""


def doubt_after_return(task: CurrentTask, error: BaseException, where: str) -> InDoubt | None:
    """Returns the error that puts the task in doubt. None: it counts as executed, as it always does without
    ``strict``. ``where`` names the code that has raised ``error``."""
    if not task.strict or not any(is_a(each, InDoubt) or _may_be_of_commit(each) for each in chain(error)):
        return None
    if (owned := attempt_of(task).owned) is not None and owned.took_effect:
        return None  # the handler has committed its effect by itself, together with its mark
    doubt = InDoubt(f"it has returned, but {where} may not have committed its writes: {one_line(error)}")
    doubt.__cause__ = error
    return doubt


def _may_be_of_commit(error: BaseException) -> bool:
    names = {each.f_code.co_name for each in frames(error) if module_of(each).startswith("sqlalchemy.")}
    if not names.isdisjoint(_CLEAN_UPS):
        return False
    kinds = field_of(type, "__mro__", type(error))
    return any(field_of(type, "__name__", kind) in _OF_DATABASES for kind in kinds)
