"""What a worker asks its engine to tell a run, and what it gets back."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

import msgspec

from oncekeeper.context import InlineEnd
from oncekeeper.dedup.ids import TaskId
from oncekeeper.handlers import Handler
from oncekeeper.runs import entries as e
from oncekeeper.runs import events


class OutcomeNeeded(Exception):
    """The log has no result of a step that was executed, so the turn must ask a node."""


class ParentsNeeded(Exception):
    """A person has retried the letter of a child, so the turn must read what its parents have done meanwhile."""


class LetterRan(NamedTuple):
    """The task that reports the Halted with this serial runs."""

    halt: int
    obstacle: str | None = None
    """What ``obstacle_in_parents`` says; None if it was not asked."""


class CallEnded(NamedTuple):
    """The turn has called this inline step."""

    serial: int
    end: InlineEnd


class StepReport(NamedTuple):
    """An attempt or a check of this step has ended in this worker (worker/step_reports.py)."""

    serial: int
    task: TaskId
    result: bytes | None
    """None: only the ledger can say how the step ends."""
    partition: int | None


class InlineCall(NamedTuple):
    """A step that a turn must call, and all that it needs of the history for that."""

    called: e.Called
    key: str
    birth: str
    traceparent: str


class RunTurn(msgspec.Struct, eq=False):
    """A task that tells a run something, or a StepReport."""

    workflow: str  # "" for a StepReport, because a step does not know it
    run: str
    birth: str
    event: events.RunEvent | e.Began | e.Arrived | LetterRan | CallEnded | StepReport
    attempt: int
    step: TaskId | None = None  # for which it has waited
    outcome: e.Conclusion | None = None  # of that step, if a node has told it
    on_done: Callable[[], object] = lambda: None
    """The engine's thread calls it when ``state`` or ``error`` is final."""
    state: e.RunState | None = None
    """That of the run, when the turn's news is stored."""
    error: Exception | None = None
    submitted_ms: int = 0  # of its task
    handlers: Mapping[str, Handler] = {}  # of its worker
    task: str = ""  # the id of its task; a StepReport has none
    may_call: Callable[[e.Called], bool] | None = None
    """Whether this step may be called without a task."""
    may_entrust: Callable[[e.Called], bool] | None = None
    """Whether a worker like its own would report the end of this step."""
    supplied: bytes | None = None
    """With an ``outcome`` that is "lost": the result that a person has given."""
    has_news: bool = False
    """Whether the page that is being drafted has got an entry from it."""
    to_call: InlineCall | None = None
    """Set with ``state``. The turn must not end before another one with a CallEnded is done."""
