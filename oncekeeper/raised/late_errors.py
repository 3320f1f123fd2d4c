"""Decides what an error means that comes after a handler has returned: in middleware, or in a framework's hook.

Most of these errors say nothing about the task, as when its metrics cannot be sent, and are only logged. But such
code may also commit what the handler has written. If that fails, the task must not count as executed.

An error may mean that if it has the class of a database's errors, or if it has stopped a function in or before its
call of ``commit``. The second rule holds for clients with errors of their own, and for the listeners of an ORM.
"""

from __future__ import annotations

import dis
from traceback import walk_tb
from types import CodeType

from oncekeeper.context import CurrentTask, attempt_of
from oncekeeper.errors import InDoubt
from oncekeeper.raised.reading import chain, field_of, frames, is_a, module_of, one_line

_OF_DATABASES = frozenset({"DatabaseError", "InterfaceError", "SQLAlchemyError"})
"""The base classes of the errors that a commit may raise. PEP 249 gives the first two names to every driver."""
_COMMITS = frozenset({"commit", "commit_transaction"})
"""The names that clients give to their commit. The second is that of MongoDB and Kafka."""
_CLEAN_UPS = frozenset({"close", "rollback", "do_rollback"})
"""An error in these functions of SQLAlchemy says nothing of a commit."""


def doubt_after_return(task: CurrentTask, error: BaseException, where: str) -> InDoubt | None:
    """Returns the error that puts the task in doubt. None: it counts as executed. ``where`` names the code that
    has raised ``error``."""
    if not any(is_a(each, InDoubt) or _may_be_of_commit(each) for each in chain(error)):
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
    if any(field_of(type, "__name__", kind) in _OF_DATABASES for kind in kinds):
        return True
    trace = field_of(BaseException, "__traceback__", error)
    return any(_commits_from(frame.f_code, line) for frame, line in walk_tb(trace))


def _commits_from(code: CodeType, line: int | None) -> bool:
    """Whether the function is a commit, or calls one in this line or a later one. A traceback alone would not show
    the commit of a driver that is written in C, or one that the function has not reached."""
    if code.co_name in _COMMITS:
        return True
    if _COMMITS.isdisjoint(code.co_names):
        return False
    # A call begins at the same place in the source as the expression that it calls. ``f(release.commit)`` does not.
    commits: set[object] = set()
    before = None  # where the last instruction begins
    for each in dis.get_instructions(code):
        if (place := each.positions) is None:
            continue
        start = (place.lineno, place.col_offset)
        if each.opcode in dis.hasname and each.argval in _COMMITS:
            commits.add(start)
            if (
                each.opname == "LOAD_ATTR"
            ):  # in an expression of several lines, the call begins with the object
                commits.add(before)
        elif each.opname.startswith("CALL") and start in commits and (place.end_lineno or 0) >= (line or 0):
            return True
        before = start
    return False
