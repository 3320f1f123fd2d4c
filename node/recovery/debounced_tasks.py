"""Tells a recovered ledger which debounced tasks may have run, so that no older one runs after them.

With ``debounce``, only the newest task of a *value* (the arguments that ``per`` names) shall run. The ledger learns
a task's value and its place among the submits when the task gets its *permit*, and so knows the value's newest run
when that task is executed (raft/ledger/merges.py). A recovered ledger lacks the permits of the *lost time*, after
its backup. So the recovery asks for them again, before anybody can resolve the tasks that it has put in doubt.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import reduce
from itertools import batched
from typing import NamedTuple

from attrs import define, field
from msgspec.structs import replace

from oncekeeper.dedup.ids import TaskId, ids_of
from oncekeeper.dedup.submits import SubmitOrder, SubmitTimes
from oncekeeper.dedup.suspects import HELD_WITHOUT_MESSAGE, WAS_OVERTAKEN
from oncekeeper.dedup.value_rules import ValueRule, parse_rule
from oncekeeper.log.port import Fetched
from oncekeeper.message.envelope import ENQUEUED
from oncekeeper.message.value_keys import value_keys
from oncekeeper.node.effects.proposer import Proposer
from oncekeeper.node.recovery.lost_merges import ENDED
from oncekeeper.node.recovery.recovery_claims import RecoveryClaims, in_batches
from oncekeeper.raft.ledger.commands import Admit
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.ledger.value_table import SUBMITS_SINCE

ADMIT_IDS = 1000  # the most tasks in one command


class _Task(NamedTuple):
    id: TaskId
    key: bytes  # the hash of its value
    handler: str
    rule: ValueRule
    partition: int
    offset: int  # of its first message in the log
    submit: SubmitTimes
    due_ms: int  # the end of its delay (wall clock); 0: it has none
    has_after: bool  # whether it was submitted to wait for other tasks

    @property
    def order(self) -> SubmitOrder:
        offset = None if self.submit.has_moved else self.offset
        return SubmitOrder(self.id, self.submit.at_ms, self.partition, offset)


@define(eq=False)
class DebouncedTasks:
    _ledger: Ledger
    _proposer: Proposer
    _claims: RecoveryClaims
    _now_ms: int  # the wall clock at the recovery
    _due_ms: int  # tasks that were due at this time or later have not started
    _tasks: dict[TaskId, _Task | None] = field(factory=dict, init=False)
    """The log's debounced tasks that have not ended in the ledger. None: the id was submitted for several values,
    and nobody knows any more which of these submits counts."""

    def note(self, item: Fetched) -> None:
        """Call it for each entry of a partition, in the order of their offsets."""
        batch = item.batch
        rule = parse_rule(batch.per)
        if rule is None or not rule.debounce_ms or self._ledger.version < SUBMITS_SINCE:
            return
        outcomes = [span.outcome for span in self._ledger.classify(batch.ids) for _ in range(span.count)]
        if ENDED.issuperset(outcomes):
            return
        # A message may have no time, or one from a clock that is ahead. Then the present time counts.
        at_ms = min(self._now_ms, batch.submitted_ms or self._now_ms)
        expires_from_ms = max(at_ms, min(self._now_ms, batch.due_ms))
        submit = SubmitTimes(at_ms, expires_from_ms, has_moved=batch.then == ENQUEUED)
        keys = value_keys(rule, batch.handler, batch.bodies)
        for offset, (task_id, key, outcome) in enumerate(
            zip(batch.ids, keys, outcomes, strict=True), item.base
        ):
            if outcome not in ENDED:
                place = item.partition, offset
                task = _Task(
                    task_id, key, batch.handler, rule, *place, submit, batch.due_ms, bool(batch.after)
                )
                if (first := self._tasks.setdefault(task_id, task)) and first.key != key:
                    self._tasks[task_id] = None

    async def admit_last_runs(self, waits: Callable[[TaskId], bool]) -> None:
        """Gives a permit to each value's newest task, if that has ended in the lost time. The caller must then end
        these tasks in the ledger. ``waits``: whether a task still waits somewhere in the log.

        Such a task may also have been cancelled. The older tasks that it had replaced end with it either way. But
        one with a delay or ``after`` may not have been replaced yet, and must run unless the newer one has. Only a
        person can tell that."""
        ended = []
        for tasks in self._values():
            waiting = [task for task in tasks if waits(task.id)]
            if (last := self._last_run(tasks, waiting)) is None:
                continue
            older = [task for task in waiting if task.order.is_before(last.order)]
            if any(task.due_ms or task.has_after for task in older):
                unheld = (task.id for task in older if not self._ledger.describe(task.id).held_by)
                for ids in in_batches([ids_of(unheld)]):
                    await self._claims.hold(ids, HELD_WITHOUT_MESSAGE, WAS_OVERTAKEN)
            else:
                ended.append(_passing(last, bool(waiting)))
        # As new tasks, they would replace older ones. The ledger gives a task in doubt its permit and nothing more.
        await self._claims.doubt([ids_of(task.id for task in ended)])
        await self._admit(ended)

    def _last_run(self, tasks: list[_Task], waiting: list[_Task]) -> _Task | None:
        """Returns the newest of a value's tasks that were due, if it is not among those that wait.

        An ended task may only have been merged into one that waits, and then stands for no run. So it must be the
        newest both by the log and by the clocks. Else its lead might count as executed without a run."""
        if not (due := [*filter(self._was_due, tasks)]):
            return None
        newest = reduce(lambda one, other: one if other.order.is_before(one.order) else other, due)
        is_latest = all(task.submit.at_ms <= newest.submit.at_ms for task in filter(self._was_due, waiting))
        return newest if is_latest and newest not in waiting else None

    async def admit_suspects(self) -> None:
        """Gives permits to the tasks in doubt. Leaves out those that may still have to wait for their time or for
        other tasks, because nodes take a permit as proof that such a wait is over."""
        await self._admit(
            _passing(task, len(tasks) > 1)
            for tasks in self._values()
            for task in tasks
            if self._was_due(task) and not task.has_after
        )

    def _values(self) -> Iterable[list[_Task]]:
        """Returns the tasks of each value."""
        values: dict[bytes, list[_Task]] = {}
        for task in filter(None, self._tasks.values()):
            values.setdefault(task.key, []).append(task)
        return values.values()

    def _was_due(self, task: _Task) -> bool:
        return max(task.due_ms, self._ledger.rescheduled_to_ms(task.id)) < self._due_ms

    async def _admit(self, tasks: Iterable[_Task]) -> None:
        """Asks for the permits of those of the tasks that are in doubt."""
        for admit in _admissions(task for task in tasks if self._ledger.describe(task.id).state == "suspect"):
            await self._proposer.propose((admit,))


def _passing(task: _Task, has_others: bool) -> _Task:
    """If the value has other tasks that have not ended, the ledger must remember its last run for long."""
    return task._replace(submit=replace(task.submit, passes=has_others))


def _admissions(tasks: Iterable[_Task]) -> Iterator[Admit]:
    """Yields the commands for these tasks. One command has ids of one kind, because ``Ids`` lists numbers first."""
    groups: dict[tuple[str, ValueRule, int, bool], list[_Task]] = {}
    for task in tasks:
        groups.setdefault((task.handler, task.rule, task.partition, isinstance(task.id, int)), []).append(
            task
        )
    for (handler, rule, partition, _), group in groups.items():
        for some in batched(group, ADMIT_IDS, strict=False):
            yield Admit(
                ids_of(task.id for task in some),
                handler,
                rule,
                b"".join(task.key for task in some),
                partition,
                tuple(task.offset for task in some),
                tuple(task.submit.at_ms for task in some),
                submits=tuple(task.submit for task in some),
            )
