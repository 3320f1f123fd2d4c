"""Finds the clean-ups that a function has written by hand, in ``except`` and ``finally``.

Nothing here is sure, because such a block may also hold new work. So it decides something only in a run that has
declared no undo and no shield, as programs of release 0.3.0 cannot. In other runs it only chooses what to report.
"""

from __future__ import annotations

import asyncio
import dis
import sys
from collections.abc import Iterable, Iterator
from contextvars import ContextVar
from functools import lru_cache
from types import CodeType, FrameType
from typing import Any, Literal

from oncekeeper.errors import RunCancelled, TaskFailed
from oncekeeper.raised.reading import single

Clause = Literal["except", "finally"]
"""The end of a ``with`` counts as a ``finally``, and so does a bare ``except``."""

created_in_clean_up = ContextVar[frozenset[Clause]]("oncekeeper_created_in_clean_up", default=frozenset())
"""In an asyncio task: the clauses in which it was created."""

_OURS = ("oncekeeper.runs.", "oncekeeper.workflows", "oncekeeper.handle", "asyncio.", "threading")
_CATCH_A_CANCEL = {"RunCancelled", "TaskCancelled", "TaskFailed", "OncekeeperError", "Exception"}


class CancelledAsInAsyncio(RunCancelled, asyncio.CancelledError):
    """For code that expects its run's cancel in ``except asyncio.CancelledError``."""


def is_cleaning_up() -> bool:
    """Whether the running code is in an ``except``, a ``finally``, or the end of a ``with``."""
    return bool(clauses_here())


def clauses_here() -> frozenset[Clause]:
    return created_in_clean_up.get() | clauses_of(running_frames())


def is_fallback() -> bool:
    """Whether the running code is only in an ``except``, and that has not caught a cancel."""
    errors = handled_errors()
    return clauses_here() == {"except"} and not any(
        isinstance(each, RunCancelled | asyncio.CancelledError) for each in errors
    )


def handles_cancel() -> bool:
    return any(isinstance(each, RunCancelled) for each in handled_errors())


def clauses_of(frames: Iterable[FrameType]) -> frozenset[Clause]:
    found: set[Clause] = set()
    for frame in frames:
        found.update(_clauses_by_offset(frame.f_code).get(frame.f_lasti, ()))
        if frame.f_code.co_name in ("__exit__", "__aexit__"):
            found.add("finally")
    return frozenset(found)


def as_expected(error: RunCancelled, frames: Iterable[FrameType]) -> RunCancelled:
    """Returns the error in a class that this code catches. It is no CancelledError for code that may catch it
    anyway, because ``except CancelledError: raise`` often stands before ``except Exception``."""
    names = {name for frame in frames for name in frame.f_code.co_names}
    is_missed = "CancelledError" in names and not names & _CATCH_A_CANCEL
    return CancelledAsInAsyncio(str(error)) if is_missed else error


def running_frames() -> Iterator[FrameType]:
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if _is_theirs(frame):
            yield frame
        frame = frame.f_back


def waiting_frames(coroutine: Any) -> Iterator[FrameType]:
    """Yields the frame of a coroutine that waits, and those of the coroutines for which it waits."""
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        if _is_theirs(frame):
            yield frame
        coroutine = coroutine.cr_await


def _is_theirs(frame: FrameType) -> bool:
    return not frame.f_globals.get("__name__", "").startswith(_OURS)


@lru_cache(maxsize=4096)
def _clauses_by_offset(code: CodeType) -> dict[int, set[Clause]]:
    """Returns the places in the bytecode that belong to an ``except`` or a ``finally``.

    Python compiles a ``finally`` twice, and one copy runs if nothing was raised. Both have the same positions in
    the source. So this takes the positions of the code that runs while an error is handled."""
    bytecode: Any = dis.Bytecode(code)
    by_offset = {each.offset: each for each in bytecode}
    targets = {
        at: each.target for each in bytecode.exception_entries for at in range(each.start, each.end, 2)
    }

    def handlings(offset: int) -> Iterator[int]:
        """Yields the end of each handling of an error that this instruction belongs to, the innermost first."""
        # An error in a ``try`` goes to its handler, which begins with PUSH_EXC_INFO. An error in that handler goes
        # to COPY, POP_EXCEPT, which ends the handling.
        target = targets.get(offset)
        while target is not None:
            if by_offset[target].opname == "COPY" and by_offset[target + 2].opname == "POP_EXCEPT":
                yield target
            is_handler = by_offset[target].opname == "PUSH_EXC_INFO"
            target = targets.get(targets.get(target, -1) if is_handler else target)

    tests = (each for each in by_offset.values() if each.opname in ("CHECK_EXC_MATCH", "CHECK_EG_MATCH"))
    of_excepts = {next(handlings(each.offset), None) for each in tests}
    clauses: dict[object, set[Clause]] = {}
    for each in by_offset.values():
        for end in handlings(each.offset):
            clauses.setdefault(each.positions, set()).add("except" if end in of_excepts else "finally")
    for each in by_offset.values():
        if each.opname == "WITH_EXCEPT_START":  # the beginning of a ``with`` has the position of its end
            clauses.pop(each.positions, None)
    return {2 * at: clauses[each] for at, each in enumerate(code.co_positions()) if each in clauses}


def handles_a_failure() -> bool:
    """How release 0.3.0 told a clean-up. Histories with a cancel of that release replay only by this rule."""
    for error in handled_errors():
        if isinstance(error, TimeoutError):  # asyncio makes that of a CancelledError
            return False
        if isinstance(error, TaskFailed | asyncio.CancelledError):
            return True
    return False


def handled_errors() -> Iterator[BaseException]:
    """Yields the error that is being handled, and those that were when it was raised."""
    error = sys.exception()
    while error is not None:
        yield from single(error)
        error = error.__context__
