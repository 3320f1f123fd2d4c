"""Checks the rules for values (``per``), from what clients were told and from the starts and ends of handlers.

It knows nothing of lines and places, and takes each task's value from the client, not from the product's keys.

- Limits (invariant 16). No value has more running tasks, or more starts in a window, than its rule allows.
- Order (20). Of two tasks of a value, the one that was submitted first starts first, unless it is still waiting for
  its time or for other tasks when the other one gets its turn. A retry by a person, and the end of a delay with
  ``then="enqueue"``, count as a submit. Nothing starts between two attempts of a task, or while a dead letter holds
  back the value. For a task that lacks its rule, the clocks tell what was first.
- Merges (21). A submit is merged only into a task of its value that will start after it. With
  ``unique="unfinished"`` that task may have started, unless it was told to stop, or its handler has made the
  submit. With ``debounce`` its arguments are not older, and it does not start too early. A debounced task that
  has waited or was retried never starts after a newer one, but is merged into it. A merged task ends as that one
  does. No task, merged or not, expires before its own time, which a reschedule moves.

Nobody outside sees when a task gets its turn, so the check takes the earliest moment that the guide allows.
"""

from __future__ import annotations

import itertools
import math
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from oncekeeper.chaos.invariants.task_life import TERMINAL, LifeStage
from oncekeeper.chaos.recording import events as h
from oncekeeper.chaos.simulation.expected_limits import ExpectedLimits
from oncekeeper.chaos.simulation.judge import Judge
from oncekeeper.dedup.ids import Ids, TaskId, id_text
from oncekeeper.dedup.value_rules import ValueRule, parse_rule
from oncekeeper.message.envelope import ENQUEUED, TaskBatch
from oncekeeper.raft.ledger import commands as c
from oncekeeper.raft.ledger.cancel_causes import EXPIRED
from oncekeeper.raft.ledger.events import Deleted, Effects, MergeEnded
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.ledger.versions import NEWEST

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
    value: int
    line: str
    """The value, with its order or handler."""
    scopes: tuple[str, ...]
    called: Instant
    position: int  # in its batch
    earliest_ms: int  # with ``latest_ms``: what a node may take as the time of the submit
    ready: Instant
    """It cannot have got its turn before this."""
    due_from_ms: int  # with ``due_by_ms``: the bounds of its due time, which reschedules move apart
    due_by_ms: float
    is_marked: bool
    """Whether its submitter knew the rule."""
    is_bound: bool
    """Whether it carries the rule, or all code of the run declares it."""
    has_newest_ledger: bool
    parent: TaskId | None = None  # whose handler has submitted it
    awaits_resume: bool = False
    latest_ms: float = math.inf
    acknowledged: float = math.inf
    first_acknowledged: float = math.inf
    """Unlike ``acknowledged``, a retry or an enqueue does not change it."""
    starts: list[int] = field(default_factory=list)
    has_effect: bool = False
    has_turn: bool = False
    """Whether it has started, and was not retried by a person since it gave up its turn."""
    was_retried: bool = False  # by a person
    was_restored: bool = False
    has_left_line: bool = False
    is_stopped: bool = False
    ends: list[Instant] = field(default_factory=list)

    @property
    def stands_alone(self) -> bool:
        """Whether it stands for no other task: a person has retried it, or a recovery has put it in doubt."""
        return self.was_retried or self.was_restored

    @property
    def may_be_late(self) -> bool:
        """Whether it is debounced, and a newer task may have got its turn first."""
        has_waited = self.batch.due_ms or self.batch.after or self.stands_alone
        return bool(self.rule.debounce_ms and has_waited)

    def was_submitted_before(self, other: ValueTask) -> bool:
        if not (self.is_marked and other.is_marked):
            return False
        if self.batch is other.batch and not self.has_left_line:
            return self.position < other.position
        return self.acknowledged < other.called.number


class ExpectedValues:
    def __init__(
        self,
        judge: Judge,
        limits: ExpectedLimits,
        latest_ms: Callable[[], int],
        slowest_ms: Callable[[], int],
        expires_ms: Mapping[str, int],
    ) -> None:
        """``latest_ms`` returns the latest time that any node's clock has shown. ``slowest_ms`` returns what the
        slowest one shows now, or 0 if clocks have jumped. Then the times of debounced tasks are not checked.
        ``expires_ms`` has each handler's ``expires``."""
        self._expires_ms = expires_ms
        self._slowest_ms = slowest_ms
        self._judge = judge
        self._limits = limits
        self._latest_ms = latest_ms
        self._moments = itertools.count(1)
        self.tasks: dict[TaskId, ValueTask] = {}
        self._lines: dict[str, list[ValueTask]] = defaultdict(list)
        self.partly_declared: set[str] = set()
        """The handlers whose rule a deploy adds or removes."""
        self._merges_ended: list[tuple[ValueTask, ValueTask]] = []  # by the present entry, with their leads
        self.paused: Collection[str] = ()
        self._has_newest_ledger = False
        judge.on_decision = self._on
        judge.on_entry = self._on_entry

    def state(self, task: ValueTask) -> LifeStage:
        life = self._judge.lives.get(task.id)
        return LifeStage.NEW if life is None else life.state

    def _now(self) -> Instant:
        return Instant(next(self._moments), self._slowest_ms(), self._latest_ms())

    def precedes(self, task: ValueTask, other: ValueTask) -> bool:
        """Whether the task was submitted first, and its wait was surely over when the other got its turn."""
        if not (task.was_submitted_before(other) or self._precedes_stray(task, other)):
            return False
        parents = map(self.tasks.__getitem__, other.batch.after)
        turn = max([other.ready, *(each.ends[0] for each in parents if each.ends)])
        is_steady = bool(self._slowest_ms())
        due_ms = other.due_from_ms * is_steady
        if task.due_by_ms > max(turn.slowest_ms * is_steady, due_ms):
            return False
        return all(
            self.state(each) in (TERMINAL if task.batch.if_fails == "run" else [LifeStage.EXECUTED])
            and (each.ends[-1] <= turn or each.ends[-1].latest_ms < due_ms)
            for each in map(self.tasks.__getitem__, task.batch.after)
        )

    def _precedes_stray(self, task: ValueTask, other: ValueTask) -> bool:
        """Whether the other task lacks the rule, and the clocks show that it was submitted later."""
        for each in task, other:
            if each.stands_alone or not each.has_newest_ledger or each.batch.handler in self.partly_declared:
                return False
        is_before = task.acknowledged < other.called.number and task.latest_ms < other.earliest_ms
        return is_before and not other.is_marked and bool(self._slowest_ms())

    def holds_back(self, task: ValueTask) -> bool:
        """Whether the task is a dead letter for which the other tasks of its value must wait."""
        return bool(task.rule.ordered) and task.rule.if_dead == "wait" and self.state(task) is LifeStage.DEAD

    # --- clients ------------------------------------------------------------------------------------------------

    def submitting(self, batch: TaskBatch, rule: ValueRule, values: Sequence[int]) -> list[ValueTask]:
        called = self._now()
        carried = parse_rule(batch.per)
        is_marked = carried is not None and carried.is_like(rule)
        for position, (task_id, value) in enumerate(zip(batch.ids, values, strict=True)):
            line = f"{rule.ordered or batch.handler} {value}"
            rated = f"value {value} of {batch.handler}"
            self._limits.add(line, concurrency=1 if rule.ordered or rule.debounce_ms else rule.concurrency)
            self._limits.add(rated, starts=rule.starts, window_ms=rule.window_ms)
            task = self.tasks[task_id] = ValueTask(
                task_id,
                batch,
                rule,
                value,
                line,
                (line, rated),
                called,
                position,
                earliest_ms=min(batch.submitted_ms, called.slowest_ms),
                ready=called,
                due_from_ms=batch.due_ms,
                due_by_ms=batch.due_ms,
                is_marked=is_marked,
                is_bound=is_marked or batch.handler not in self.partly_declared,
                has_newest_ledger=self._has_newest_ledger,
                has_left_line=bool(batch.then),
            )
            self._lines[line].append(task)
            waits = f"due {batch.due_ms} {batch.then}, after {[*map(id_text, batch.after)]} {batch.if_fails}"
            self._judge.note("client", "VALUE", task_id, f"{line} in {batch.queue}, {batch.per!r}, {waits}")
        return [self.tasks[each] for each in batch.ids]

    def acknowledged(self, batch: TaskBatch, now_ms: int) -> None:
        now = next(self._moments)
        for task in map(self.tasks.__getitem__, batch.ids):
            task.latest_ms = now_ms
            task.first_acknowledged = now
            if not task.has_left_line:
                task.acknowledged = now

    def appended(self, batch: TaskBatch) -> None:
        for task in filter(None, map(self.tasks.get, batch.ids)):
            if task.parent is not None and not task.has_left_line:
                # A simulated handler submits and returns in one step, so this keeps the order of its submits.
                task.acknowledged = task.called.number
            elif batch.then == ENQUEUED and self.state(task) not in TERMINAL:
                task.acknowledged = min(task.acknowledged, next(self._moments))

    def retrying(self, task_id: TaskId) -> Callable[[], None]:
        """A person asks for a retry. Returns what to call when it is acknowledged."""
        task = self.tasks.get(task_id)
        ends = len(task.ends) if task else 0

        def acknowledged() -> None:
            if task is not None and len(task.ends) == ends and not task.batch.then:
                task.acknowledged = min(task.acknowledged, next(self._moments))

        return acknowledged

    def repeating(self, batch: TaskBatch) -> None:
        """The client stores these tasks once more."""
        for task_id in batch.ids:
            self.tasks[task_id].latest_ms = math.inf

    def restored(self, ran: Collection[TaskId]) -> None:
        """The cluster was restored from a backup. That puts all waiting tasks in doubt. ``ran``: the tasks that
        have taken effect after the backup."""
        for task in self.tasks.values():
            task.was_restored = True
            task.has_effect |= task.id in ran

    # --- handlers -----------------------------------------------------------------------------------------------

    def started(self, task_id: TaskId) -> None:
        if (task := self.tasks.get(task_id)) is None:
            return
        line = self._lines[task.line]
        others = [each for each in line if each is not task and each.is_bound]
        started = [each for each in others if each.starts]
        if task.is_bound:
            if task.rule.ordered:
                self._check_turn(task, started)
            if task.rule.keeps_order:
                self._check_order(task, others)
            if task.rule.unique == "unfinished":
                self._check_is_alone(task, started)
            if task.rule.debounce_ms and task.has_newest_ledger:
                self._check_is_newest(task, others)
            if task.rule.debounce_ms and not task.stands_alone and self._slowest_ms():
                self._check_burst_is_over(task, line)
            self._limits.enter(task.scopes, *(each.id for each in started[-3:]), task_id)
        task.starts.append(next(self._moments))
        task.has_turn = True

    def took_effect(self, task_id: TaskId) -> None:
        if (task := self.tasks.get(task_id)) is not None:
            task.has_effect = True

    def ended(self, task_id: TaskId) -> None:
        """The handler has returned, or the process in which it ran has died."""
        if (task := self.tasks.get(task_id)) is not None and task.is_bound:
            self._limits.leave(task.scopes)

    def _check_turn(self, task: ValueTask, started: list[ValueTask]) -> None:
        for other in started:
            if other.has_turn and self.state(other) not in TERMINAL:
                self._violated(ORDER, task, "starts, although {} has started and not ended", other)
            elif self.holds_back(other):
                self._violated(ORDER, task, "starts, although {} is a dead letter that holds it back", other)
            elif not task.has_turn and other.is_marked and not other.was_restored:
                ends = (end for end in other.ends if end.number > other.starts[-1])
                task.ready = max(task.ready, next(ends, task.ready))

    def _check_order(self, task: ValueTask, others: list[ValueTask]) -> None:
        """Judges the later task's start, because the one that it passes may be cancelled, and never start."""
        for other in (each for each in others if self.precedes(each, task)):
            has_run_before_restore = other.has_effect and not other.starts
            if self.state(other) not in (*TERMINAL, LifeStage.MERGED) and not has_run_before_restore:
                self._violated(ORDER, task, "starts before the end of {}, which was submitted first", other)
            self._judge.reached.add(f"in order after one that is {self.state(other).value}")
            if other.has_left_line:
                self._judge.reached.add(f"in order after {'a retry' if other.was_retried else 'an enqueue'}")

    def _check_is_alone(self, task: ValueTask, started: list[ValueTask]) -> None:
        for other in started:
            may_overlap = not other.has_newest_ledger and (task.stands_alone or other.stands_alone)
            if other.has_turn and self.state(other) not in TERMINAL and not may_overlap:
                self._violated(MERGES, task, "starts, although {} is unfinished", other)

    def _check_is_newest(self, task: ValueTask, others: list[ValueTask]) -> None:
        for other in others:
            is_done = self.state(other) is LifeStage.EXECUTED or other.was_restored
            if other.has_effect and is_done and self._has_older_arguments(task, other):
                self._violated(MERGES, task, "starts after {}, whose arguments are newer", other)

    def _check_burst_is_over(self, task: ValueTask, line: list[ValueTask]) -> None:
        rule = task.rule
        burst = [each for each in line if each is task or self.state(each) is LifeStage.MERGED]
        first_ms = min(each.earliest_ms for each in burst)
        due_ms = min(task.earliest_ms + rule.debounce_ms, first_ms + rule.debounce_max_ms)
        if (early_ms := due_ms - self._latest_ms()) > 0:
            self._violated(MERGES, task, f"starts {early_ms} ms before its debounce is over")

    # --- how tasks end ------------------------------------------------------------------------------------------

    def _on_entry(self, effects: Effects, ledger: Ledger) -> None:
        while self._merges_ended:
            self._check_ends_alike(*self._merges_ended.pop())
        self._has_newest_ledger = ledger.version == NEWEST
        if self.paused != ledger.paused_queues():
            self.paused = ledger.paused_queues()
            for task in self.tasks.values():
                if task.awaits_resume and task.batch.queue not in self.paused:
                    task.ready = self._now()
                    task.awaits_resume = False
        for event in effects.events:
            if (
                type(event) is MergeEnded
                and not event.is_executed
                and ledger.describe(event.into).by == EXPIRED
            ):
                self._check_have_expired(event.ids)
            if type(event) is Deleted and event.by == EXPIRED:
                self._check_have_expired(event.ids)
        for command in effects.proposal.commands:
            if type(command) is c.Admit and command.rule.unique == "unfinished":
                for permit in ledger.values.of(command.ids):
                    self._check_needs_own_run(self.tasks[permit.id])
            elif type(command) is c.Cancel and command.running:
                for task in filter(None, map(self.tasks.get, command.ids)):
                    if self.state(task) is LifeStage.CLAIMED and self._has_newest_ledger:
                        task.is_stopped = True
                        self._judge.reached.add("a task with a value is stopped")

    def _on(self, decision: h.Decision, before: LifeStage) -> None:
        if (task := self.tasks.get(decision.id)) is None:
            return
        if before not in TERMINAL and self.state(task) in TERMINAL:
            task.ends.append(self._now())
        if isinstance(decision, h.Revived) and before in TERMINAL:
            task.was_retried = True
            if not (before is LifeStage.DEAD and task.rule.ordered and task.rule.if_dead == "wait"):
                task.has_left_line = True
                task.has_turn = False
                task.acknowledged = math.inf
                task.due_by_ms = max(task.due_by_ms, task.batch.due_ms)
        elif isinstance(decision, h.Merged):
            self._judge.check_wait_is_over(task.id, self._latest_ms())
            if why := self._cannot_stand_for(lead := self.tasks[decision.into], task):
                self._violated(MERGES, task, f"is merged into {{}}, {why}", lead)
        elif isinstance(decision, h.MergeEnded):
            self._merges_ended.append((task, self.tasks[decision.into]))

    def _cannot_stand_for(self, lead: ValueTask, task: ValueTask) -> str:
        rule = task.rule
        is_new = lead.has_newest_ledger
        is_paused = lead.batch.queue in self.paused and task.batch.queue not in self.paused
        is_late = task.may_be_late
        reasons = {
            "and its handler merges nothing": not rule.merges,
            "which has another value": lead.line != task.line,
            "which had ended": bool(lead.ends) and lead.ends[0] < task.called and not is_late,
            "which has started": rule.unique != "unfinished" and bool(lead.starts) and not is_late,
            "which was told to stop": lead.is_stopped and self.state(lead) is not LifeStage.EXECUTED,
            "whose handler has submitted it": is_new and task.parent == lead.id,
            "whose queue is paused": is_new and rule.unique == "waiting" and is_paused,
            "whose arguments are older": bool(rule.debounce_ms) and self._is_older(lead, task),
        }
        return next((why for why, is_so in reasons.items() if is_so), "")

    def _check_have_expired(self, ids: Ids) -> None:
        """These tasks were cancelled because they, or the one that stood for them, have expired."""
        for task in filter(None, map(self.tasks.get, ids)):
            # With "unfinished", a new task replaces one whose retry would come too late.
            if not (task.has_newest_ledger and self._slowest_ms()) or task.rule.unique == "unfinished":
                continue
            # A backup may lack a reschedule.
            due_ms = 0 if task.was_restored else self._judge.expected_starts.earliest_ms(task.id)
            from_ms = max(task.earliest_ms, due_ms)
            if (left_ms := from_ms + self._expires_ms[task.batch.handler] - self._latest_ms()) > 0:
                self._violated(MERGES, task, f"expires {left_ms} ms before its own time")

    def _check_needs_own_run(self, task: ValueTask) -> None:
        line = self._lines[task.line]
        for other in line if self.state(task) is LifeStage.NEW else ():
            is_running = self.state(other) is LifeStage.CLAIMED and other.is_bound and other.has_newest_ledger
            has_successor = any(each.parent == other.id for each in line)
            if is_running and not (other.is_stopped or other.stands_alone or has_successor):
                self._violated(MERGES, task, "is not merged into {}, which is running", other)

    def _check_ends_alike(self, task: ValueTask, lead: ValueTask) -> None:
        own = self.state(task)
        other = self.state(lead)
        if other not in TERMINAL or (own is LifeStage.EXECUTED) != (other is LifeStage.EXECUTED):
            self._violated(MERGES, task, f"is {own.value}, and {{}} in its place is {other.value}", lead)
        elif own is LifeStage.EXECUTED and not (lead.has_effect and lead.line == task.line):
            self._violated(MERGES, task, "is executed by {}, which has no effect for its value", lead)
        elif task.rule.debounce_ms and self._is_older(lead, task):
            self._violated(MERGES, task, "ends with {}, whose arguments are older", lead)
        self._judge.reached.add(f"merged and {own.value}: {task.rule.unique or 'debounce'}")

    def _is_older(self, task: ValueTask, other: ValueTask) -> bool:
        """Whether ``task`` surely has older arguments. Without marks, only the times of the submits tell that."""
        if task.may_be_late or other.may_be_late:
            has_new_rules = task.has_newest_ledger and other.has_newest_ledger
            return has_new_rules and self._has_older_arguments(task, other)
        if task.is_marked and other.is_marked:
            return self.precedes(task, other)
        return task.latest_ms < other.earliest_ms and bool(self._slowest_ms())

    def _has_older_arguments(self, task: ValueTask, other: ValueTask) -> bool:
        """Whether ``task`` was first submitted before the other, and the clocks agree. Only they can tell that if
        one of the two was appended again."""
        is_before = task.first_acknowledged < other.called.number and task.latest_ms < other.earliest_ms
        return is_before and task.is_marked and other.is_marked and bool(self._slowest_ms())

    def needs_no_permit(self, task_id: TaskId) -> bool:
        task = self.tasks[task_id]
        return self.state(task) in TERMINAL and not self.holds_back(task)

    def _violated(self, invariant: int, task: ValueTask, text: str, *others: ValueTask) -> None:
        """``text`` may have a ``{}`` for the id of each of the others."""
        ids = [each.id for each in others]
        what = f"{id_text(task.id)} ({task.line}) {text.format(*map(id_text, ids))}"
        self._judge.violated(invariant, what, task.id, *ids)
