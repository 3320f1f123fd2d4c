"""Checks the rules for values (``per``), from what clients were told and from the starts and ends of handlers.

It knows nothing of lines and places, and takes each task's value from the client, not from the product's keys.

- Limits (invariant 16). No value has more running tasks, or more starts in a window, than its rule allows.
- Order (20). If a task was acknowledged before another was submitted, it starts first, unless it was still waiting
  for its time or for other tasks when the other got its turn. Nothing starts between two attempts of a task, or
  while a dead letter holds back the value.
- Merges (21). If a submit counts as executed, then a run of its value has begun after the submit, and taken effect.
  With ``unique="unfinished"`` the run may be older, if its task had not ended before the submit. With ``debounce``
  the run has arguments that are not older, and has not begun too early, and no run with older arguments follows.
"""

from __future__ import annotations

import itertools
import math
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from oncekeeper.chaos.invariants.task_life import TERMINAL, LifeStage
from oncekeeper.chaos.recording import events as h
from oncekeeper.chaos.simulation.expected_limits import ExpectedLimits
from oncekeeper.chaos.simulation.judge import Judge
from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.dedup.value_rules import ValueRule
from oncekeeper.message.envelope import TaskBatch

ORDER: Final = 20
MERGES: Final = 21


class Instant(NamedTuple):
    """An event of the run, and what the slowest and the fastest clock showed then."""

    number: int
    slowest_ms: int
    latest_ms: int


@dataclass(eq=False)
class ValueTask:
    """A submitted task. ``acknowledged``, ``starts`` and the like are numbers of moments."""

    id: TaskId
    batch: TaskBatch
    rule: ValueRule
    line: str
    """The value, with its order or handler."""
    scopes: tuple[str, ...]
    called: Instant
    position: int  # in its batch
    earliest_ms: int  # with ``latest_ms``: what a node may take as the time of the submit
    latest_ms: float = math.inf
    acknowledged: float = math.inf
    starts: list[int] = field(default_factory=list)
    effective_start: int = 0  # of the last attempt that took effect
    decided: int = 0  # when the ledger last decided about it
    has_turn: bool = False
    """Whether it has started, and was not retried by a person since it gave up its turn."""
    stands_alone: bool = False
    """Whether it is never merged, because a person has retried it, or a recovery has put it in doubt."""
    has_left_line: bool = False
    ended: Instant | None = None  # for the first time
    follows: Instant | None = None
    """When the ordered task that ran before its first start had ended."""
    was_revived: bool = False
    was_rescheduled: bool = False

    def was_submitted_before(self, other: ValueTask) -> bool:
        """A retry by a person, and the end of a delay with ``then="enqueue"``, count as a later submit."""
        if not (self.batch.per and other.batch.per) or self.has_left_line or self.batch.then:
            return False
        if self.batch is other.batch:
            return self.position < other.position
        return self.acknowledged < other.called.number


class ExpectedValues:
    def __init__(
        self,
        judge: Judge,
        limits: ExpectedLimits,
        latest_ms: Callable[[], int],
        slowest_ms: Callable[[], int],
    ) -> None:
        """``latest_ms`` returns the latest time that any node's clock has shown. ``slowest_ms`` returns what the
        slowest one shows now, or 0 if clocks have jumped. Then the times of debounced tasks are not checked."""
        self._slowest_ms = slowest_ms
        self._judge = judge
        self._limits = limits
        self._latest_ms = latest_ms
        self._moments = itertools.count(1)
        self.tasks: dict[TaskId, ValueTask] = {}
        self._lines: dict[str, list[ValueTask]] = defaultdict(list)
        judge.on_decision = self._on

    def state(self, task: ValueTask) -> LifeStage:
        life = self._judge.lives.get(task.id)
        return LifeStage.NEW if life is None else life.state

    def _now(self) -> Instant:
        return Instant(next(self._moments), self._slowest_ms(), self._latest_ms())

    def precedes(self, task: ValueTask, other: ValueTask) -> bool:
        """Whether the task was submitted first, and its wait was surely over when the other got its turn."""
        if not task.was_submitted_before(other):
            return False
        ready = max(filter(None, (other.called, *(self.tasks[each].ended for each in other.batch.after))))
        latest = max(ready, other.follows or ready)
        is_steady = bool(self._slowest_ms())
        due_ms = other.batch.due_ms if is_steady and not other.was_rescheduled else 0
        if task.batch.due_ms and (
            task.was_rescheduled or not is_steady or task.batch.due_ms > max(ready.slowest_ms, due_ms)
        ):
            return False
        return all(
            self.state(each) in TERMINAL
            and each.ended
            and not each.was_revived
            and (each.ended <= latest or each.ended.latest_ms < due_ms)
            for each in map(self.tasks.__getitem__, task.batch.after)
        )

    def holds_back(self, task: ValueTask) -> bool:
        """Whether the task is a dead letter for which the other tasks of its value must wait."""
        return bool(task.rule.ordered) and task.rule.if_dead == "wait" and self.state(task) is LifeStage.DEAD

    # --- clients ------------------------------------------------------------------------------------------------

    def submitting(self, batch: TaskBatch, rule: ValueRule, values: Sequence[int]) -> None:
        called, earliest_ms = self._now(), min(batch.submitted_ms, self._slowest_ms())
        for position, (task_id, value) in enumerate(zip(batch.ids, values, strict=True)):
            line, rated = f"{rule.ordered or batch.handler} {value}", f"value {value} of {batch.handler}"
            self._limits.add(line, concurrency=1 if rule.ordered or rule.debounce_ms else rule.concurrency)
            self._limits.add(rated, starts=rule.starts, window_ms=rule.window_ms)
            task = self.tasks[task_id] = ValueTask(
                task_id, batch, rule, line, (line, rated), called, position, earliest_ms
            )
            self._lines[line].append(task)
            self._judge.note("client", "VALUE", task_id, f"{line}{'' if batch.per else ', without a mark'}")

    def acknowledged(self, batch: TaskBatch, now_ms: int) -> None:
        now = next(self._moments)
        for task_id in batch.ids:
            self.tasks[task_id].acknowledged, self.tasks[task_id].latest_ms = now, now_ms

    def repeating(self, batch: TaskBatch) -> None:
        """The client stores these tasks once more."""
        for task_id in batch.ids:
            self.tasks[task_id].latest_ms = math.inf

    def restored(self, ran: Collection[TaskId]) -> None:
        """The cluster was restored from a backup. That puts all waiting tasks in doubt. ``ran``: the tasks that
        have taken effect after the backup."""
        for task in self.tasks.values():
            task.stands_alone = True
            if task.id in ran:
                task.effective_start = next(self._moments)

    # --- handlers -----------------------------------------------------------------------------------------------

    def started(self, task_id: TaskId) -> None:
        if (task := self.tasks.get(task_id)) is None:
            return
        line = self._lines[task.line]
        others = [each for each in line if each is not task and each.starts]
        if task.rule.ordered:
            self._check_order(task, others)
            if not task.starts:
                ends = (
                    each.ended for each in others if self.state(each) in TERMINAL and not each.stands_alone
                )
                task.follows = max(filter(None, ends), default=None)
        if task.rule.unique == "unfinished":
            self._check_is_alone(task, others)
        if task.rule.debounce_ms and not task.stands_alone and self._slowest_ms():
            self._check_burst_is_over(task, line)
        for other in others if task.rule.debounce_ms else ():
            if task.batch.per and other.batch.per and self._is_older(task, other):
                self._violated(MERGES, task, "starts after {}, whose arguments are newer", other)
        self._limits.enter(task.scopes, *(each.id for each in others[-3:]), task_id)
        task.starts.append(next(self._moments))
        task.has_turn = True

    def took_effect(self, task_id: TaskId) -> None:
        if (task := self.tasks.get(task_id)) is not None:
            task.effective_start = task.starts[-1]

    def ended(self, task_id: TaskId) -> None:
        """The handler has returned, or the process in which it ran has died."""
        if (task := self.tasks.get(task_id)) is not None:
            self._limits.leave(task.scopes)

    def _check_order(self, task: ValueTask, started: list[ValueTask]) -> None:
        for other in started:
            if self.precedes(task, other):
                self._violated(ORDER, task, "starts after {}, which was submitted later", other)
            elif task.has_turn and other.starts[-1] > task.starts[-1]:
                self._violated(ORDER, task, "starts again, and {} has started in between", other)
            elif self.holds_back(other):
                self._violated(ORDER, task, "starts, although {} is a dead letter that holds it back", other)
            elif self.precedes(other, task):
                self._judge.reached.add(f"in order after one that is {self.state(other).value}")

    def _check_is_alone(self, task: ValueTask, started: list[ValueTask]) -> None:
        for other in started:
            if self.state(other) not in TERMINAL and not (task.stands_alone or other.stands_alone):
                self._violated(MERGES, task, "starts, although {} is unfinished", other)

    def _check_burst_is_over(self, task: ValueTask, line: list[ValueTask]) -> None:
        rule = task.rule
        burst = [each for each in line if each is task or self.state(each) is LifeStage.MERGED]
        first_ms = min(each.earliest_ms for each in burst)
        due_ms = min(task.earliest_ms + rule.debounce_ms, first_ms + rule.debounce_max_ms)
        if (early_ms := due_ms - self._latest_ms()) > 0:
            self._violated(MERGES, task, f"starts {early_ms} ms before its debounce is over")

    # --- how tasks end ------------------------------------------------------------------------------------------

    def _on(self, decision: h.Decision) -> None:
        if (task := self.tasks.get(decision.id)) is None:
            return
        now = self._now()
        task.decided = now.number
        if self.state(task) not in TERMINAL and not task.was_revived:
            task.ended = now  # the last such decision is the one that ends it
        if isinstance(decision, h.Revived) and self.state(task) in TERMINAL:
            task.stands_alone = task.was_revived = True
            if not self.holds_back(task):
                task.has_left_line, task.has_turn = True, False
        elif isinstance(decision, h.Merged):
            self._judge.check_wait_is_over(task.id, self._latest_ms())
        elif isinstance(decision, h.MergeEnded) and decision.is_executed:
            self._check_not_swallowed(task)

    def _check_not_swallowed(self, task: ValueTask) -> None:
        rule, runs = task.rule, [each for each in self._lines[task.line] if each.effective_start]
        if not rule.merges:
            self._violated(MERGES, task, "is executed without a run, and its handler merges nothing")
        elif rule.unique == "unfinished":
            # A task ends when its handle says so, which is some time after its handler has returned.
            if not any(
                each.decided > task.called.number or self.state(each) not in TERMINAL for each in runs
            ):
                self._violated(MERGES, task, "is executed, and all runs had ended before its submit")
        elif not (later := [each for each in runs if each.effective_start > task.called.number]):
            self._violated(MERGES, task, "is executed, and no run has begun after its submit", *runs[-1:])
        elif rule.debounce_ms and all(self._is_older(each, task) for each in later):
            self._violated(MERGES, task, "is executed by {}, whose arguments are older", later[-1])
        self._judge.reached.add(f"merged: {rule.unique or 'debounce'}")

    def _is_older(self, task: ValueTask, other: ValueTask) -> bool:
        """Whether ``task`` surely has older arguments. Without marks, only the times of the submits tell that."""
        if task.batch.per and other.batch.per:
            return self.precedes(task, other)
        if task.batch.due_ms or task.batch.after or other.batch.due_ms or other.batch.after:
            return False
        return task.latest_ms < other.earliest_ms and bool(self._slowest_ms())

    def check_places(self, node: str, holders: Iterable[TaskId]) -> None:
        """Checks after the run that the ledger keeps nothing for a value whose tasks have all ended (13)."""
        for task in (self.tasks[each] for each in holders):
            if self.state(task) in TERMINAL and not self.holds_back(task):
                self._violated(13, task, f"has ended, and still has a place in the ledger of {node}")

    def _violated(self, invariant: int, task: ValueTask, text: str, *others: ValueTask) -> None:
        """``text`` may have a ``{}`` for the id of each of the others."""
        ids = [each.id for each in others]
        what = f"{id_text(task.id)} ({task.line}) {text.format(*map(id_text, ids))}"
        self._judge.violated(invariant, what, task.id, *ids)
