"""Whether a step that has ended without success may have taken effect all the same (no I/O)."""

from __future__ import annotations

from collections.abc import Iterable

from oncekeeper.handlers import Handler
from oncekeeper.retries import GiveUp, Retry
from oncekeeper.task_info import AttemptInfo


def may_have_run(handler: Handler | None, attempts: Iterable[AttemptInfo], is_cancelled: bool) -> bool:
    """``handler``: None if this worker lacks it. ``attempts``: empty if the nodes have forgotten them.

    A check or a person has looked at each attempt of most handlers. But ``on_doubt="rerun"`` counts on the next
    attempt, and so does a handler without ``strict`` until its retries are used up."""
    is_rerun = handler is None or handler.on_doubt == "rerun"
    is_judged = handler is not None and (handler.on_doubt == "check" or handler.strict)
    if not is_rerun and (is_judged or not is_cancelled):
        return False
    paths = {path for each in without_effect(handler) for path in _paths(each)}
    known = [*attempts]
    tried = [each for each in known if each.ending == "retry" or (is_rerun and each.ending != "released")]
    return not known or any(each.error_class not in paths for each in tried)


def without_effect(handler: Handler | None) -> tuple[type[BaseException], ...]:
    """Returns the errors which say that an attempt has had no effect."""
    return Retry, GiveUp, ConnectionRefusedError, *(handler.give_up_on if handler else ())


def _paths(kind: type[BaseException]) -> Iterable[str]:
    yield f"{kind.__module__}.{kind.__qualname__}"
    for subclass in kind.__subclasses__():
        yield from _paths(subclass)
