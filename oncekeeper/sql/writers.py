"""Finds out for which run of a handler a write is made. ``checks.sql`` and ``checks.django`` both ask here.

A missing mark counts as "no effect". So a write that may be a part of a run must leave a trace in the table:

    the write is made                                with strict                 without
    by the handler, or in a copy of its context      it gets the mark            it gets the mark
    in a call that the handler has given to a pool   it gets the mark            a loose mark
    in a thread that the handler has started         a loose mark for all runs   a loose mark
    in a thread or asyncio task of the application   a loose mark for all runs   nothing
    by another handler, or by Oncekeeper             nothing                     nothing

A *loose mark* says that the task may have written something. If the task has no mark, a person decides then. A
write that should get the mark and cannot is refused with strict, and gets a loose mark without.

- Without strict, a pool's write gets no mark, because the handler may commit many of them. All but the first would
  be refused.
- A thread that a handler has started may write for other handlers, too, or for none. With the mark, its write could
  count as an effect that has never happened.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import NamedTuple

from oncekeeper.context import Phase, attempt_of, running_task
from oncekeeper.host.systems import at_fork
from oncekeeper.sql.mark_table import MarkedRun
from oncekeeper.submits import inherited

_own: ContextVar[MarkedRun | None] = ContextVar("oncekeeper_own_run", default=None)
_inherited: ContextVar[MarkedRun | None] = inherited.variable("oncekeeper_inherited_run", None)
_is_ours = ContextVar("oncekeeper_own_statements", default=False)
_strict_runs: dict[MarkedRun, None] = {}
"""The runs of strict handlers in this process."""

at_fork(after_in_child=_strict_runs.clear)


class Writer(NamedTuple):
    run: MarkedRun | None = None
    """The run from which this code descends."""
    needs_mark: bool = False
    """Whether a write must get the mark of ``run``."""
    is_handler: bool = False
    """Whether this is the context of the handler, or a copy of it."""
    others: tuple[MarkedRun, ...] = ()
    """Other runs, for which this code may work."""


NOBODY = Writer()


@contextmanager
def running(run: MarkedRun) -> Iterator[None]:
    """The handler runs in this block."""
    tokens = [_own.set(run), _inherited.set(run)]
    try:
        if run.is_strict:
            _strict_runs[run] = None
        yield
    finally:
        _strict_runs.pop(run, None)
        for token in tokens:
            token.var.reset(token)


@contextmanager
def our_own() -> Iterator[None]:
    """The statements of this block are Oncekeeper's, and no effect of any task."""
    token = _is_ours.set(True)
    try:
        yield
    finally:
        _is_ours.reset(token)


def writer_here() -> Writer:
    run = _inherited.get()
    if (run is None and not _strict_runs) or _is_ours.get():
        return NOBODY
    if inherited.started_thread.get() is None:
        if run is not None and not run.has_returned:
            is_handler = _own.get() is run
            return Writer(run, is_handler or run.is_strict, is_handler)
        task = running_task()
        if task is not None and attempt_of(task).phase is not Phase.ENDED:
            return NOBODY
    # Copy it first, because other threads change it.
    others = tuple(each for each in _strict_runs.copy() if each is not run)
    return Writer(None if run is None or run.has_ended else run, others=others)
