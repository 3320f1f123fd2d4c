"""Whether a run has gone on in a way that may have undone the purpose of a step. No retry starts such a step.

What counts is the time since the step began, because a run may refund an order while its shipment is still being
tried. Code need not say what undoes. So each step counts that follows *news*: a failure, a message or a time.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from oncekeeper.log.port import TaskLog
from oncekeeper.log.run_port import runs_of
from oncekeeper.runs import entries as e
from oncekeeper.runs.history import RunHistory
from oncekeeper.runs.history_reader import HistoryReader
from oncekeeper.runs.names import ParentLink
from oncekeeper.runs.run_step import RunStep


class StepOvertaking:
    """``news``: how many decisions the function had made each time that it got news."""

    def __init__(self, history: RunHistory, news: Iterable[int]) -> None:
        steps = history.steps.values()
        newest_at = max((step.position for step in steps), default=0)
        self._news_at = max((at for at in news if at < newest_at), default=0)
        self._after_news = next((step for step in steps if step.position > self._news_at), None)
        self._undo = next((step for step in reversed(steps) if step.is_an_undo), None)
        self._clean_up = next((step for step in reversed(steps) if step.is_clean_up), None)
        children = sorted(filter(_has_called_undos, steps), key=lambda step: step.order)
        self._undoing_children = children[-2:]  # one of them may be the step in question

    def obstacle(self, step: RunStep) -> str:
        """Returns why this step must not start again; "" if it may."""
        other = None if step.is_an_undo else next(self._overtakers(step), None)
        return "" if other is None else has_started(other.called)

    def _overtakers(self, step: RunStep) -> Iterator[RunStep]:
        for other in (self._undo, None if step.is_clean_up else self._clean_up):
            if other is not None and other.called.serial > step.called.serial:
                yield other
        for child in self._undoing_children:
            if child is not step and child.ended_position >= step.position:
                yield child
        if self._after_news is not None and step.position <= self._news_at:
            yield self._after_news


def has_started(called: e.Called) -> str:
    return f"the run has started {called.handler} since, which may have undone its purpose"


def _has_called_undos(child: RunStep) -> bool:
    return child.finished is not None and bool(child.finished.outcome.done)


def followers(history: RunHistory, step: RunStep) -> list[RunStep]:
    """Returns the steps that the run has started after the end of another one, since this step began. Only a
    person can tell whether that result was bad news."""
    ends = (each.ended_position for each in history.steps.values() if each.took_effect)
    first_end = min((at for at in ends if at >= step.position), default=len(history.decisions))
    return [each for each in history.steps.values() if each.position > first_end]


def obstacle_in_parents(link: ParentLink | None, log: TaskLog) -> str:
    """Returns why the failed child with this link must not go on; "" if it may. A child with a dead letter of its
    own is retried without its parent, so this asks their histories."""
    while link is not None:
        reader = HistoryReader(link.run)
        while not reader.read_on(runs_of(log).run_records):
            pass
        parent = reader.history
        step = parent.steps.get(link.serial)
        if step is not None and (obstacle := StepOvertaking(parent, _possible_news(parent)).obstacle(step)):
            return f"it is a part of run {parent.run}, and {obstacle}"
        link = parent.parent
    return ""


def _possible_news(history: RunHistory) -> Iterator[int]:
    """Only a replay tells which failures the function has seen, and for which times it has waited."""
    yield from (step.ended_position for step in history.failed.values())
    clock_ms = max(history.clock_ms, history.heard_ms)
    for at, decision in enumerate(history.decisions, 1):
        match decision:
            case e.Took():
                yield at
            case e.Slept() if decision.until_ms <= clock_ms:
                yield at
            case e.Woke() if not history.timed.keys().isdisjoint(decision.serials):
                yield at
