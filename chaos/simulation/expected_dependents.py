"""Checks that a task starts only when all tasks before it (``after``) were executed, in a flow also all that these
submitted. Also checks the tasks that a handler submits: they must exist once if the handler has returned, and
otherwise not at all (invariant 17)."""

from __future__ import annotations

from collections.abc import Mapping

from oncekeeper.chaos.invariants.task_life import TERMINAL, LifeStage, TaskLife
from oncekeeper.dedup.ids import Ids, TaskId, id_text
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.message.flows import parents_in

DEPENDENTS = 17


class ExpectedDependents:
    def __init__(self, lives: Mapping[TaskId, TaskLife], reached: set[str]) -> None:
        """``lives``: the life of each task. This class adds to ``reached`` the situations that the run has
        reached."""
        self._lives = lives
        self._reached = reached
        self._before: dict[TaskId, tuple[Ids, str]] = {}
        self.revived: set[TaskId] = set()
        self._owners: dict[TaskId, tuple[TaskId, int]] = {}
        """For each task that a handler has submitted: the handler's task, and the fence of that attempt."""
        self._children: dict[TaskId, list[TaskId]] = {}
        self._merged: set[TaskId] = set()
        self._returned: set[tuple[TaskId, int]] = set()
        self._exist: set[TaskId] = set()
        self._started: dict[TaskId, int] = {}
        """For each task whose handler submitted tasks: the fence of the attempt whose submitted tasks have
        started."""

    def submitted(self, batch: TaskBatch) -> None:
        if batch.after:
            self._before.update(dict.fromkeys(batch.ids, (batch.after, batch.if_fails)))

    # --- tasks that handlers submit ---------------------------------------------------------------------------

    def is_owned(self, task_id: TaskId) -> bool:
        return task_id in self._owners

    def submits(self, owner: TaskId, fence: int, ids: Ids) -> None:
        self._owners.update(dict.fromkeys(ids, (owner, fence)))
        self._children.setdefault(owner, []).extend(ids)

    def returns(self, owner: TaskId, fence: int) -> None:
        self._returned.add((owner, fence))

    def stored(self, ids: Ids) -> None:
        self._exist.update(ids)

    def ran_for(self, lead: TaskId, merged: TaskId) -> None:
        """``lead`` was executed in the place of a merged task, whose flow now has its children."""
        self._children[merged] = list(self._children.get(lead, ()))
        self._merged.add(merged)

    def reached(self, what: str) -> None:
        self._reached.add(what)

    def _wrong_owner(self, task_id: TaskId) -> str:
        owner, fence = run = self._owners[task_id]
        if run not in self._returned:
            return f"{id_text(task_id)} starts, and the handler of {id_text(owner)}, which submitted it, has raised"
        if self._started.setdefault(owner, fence) != fence:
            return (
                f"{id_text(task_id)} starts, and another attempt of {id_text(owner)} has submitted tasks, too"
            )
        return ""

    def lost(self) -> list[TaskId]:
        """Returns the executed tasks whose handlers submitted tasks that were never stored."""
        executed = [each for each, life in self._lives.items() if life.state is LifeStage.EXECUTED]
        missing = {owner for owner, _ in self._returned} - {self._owners[each][0] for each in self._exist}
        return [each for each in executed if each in missing]

    # --- tasks that wait for others ---------------------------------------------------------------------------

    def _children_before(self, after: Ids) -> list[TaskId]:
        """Returns the stored tasks of the flows in ``after``, without their parents."""
        found = [each for parent in parents_in(after) for each in self._children.get(parent, ())]
        return [each for each in found if each in self._exist]  # simulated children submit nothing

    def wrong(self, task_id: TaskId) -> str:
        """Returns what is wrong with a start of this task now, or an empty text."""
        if task_id in self._owners and (wrong := self._wrong_owner(task_id)):
            return wrong
        before, if_fails = self._before.get(task_id, (Ids(), ""))
        children = self._children_before(before)
        for each in (*before, *children):
            life = self._lives.get(each)
            state = life.state if life is not None else LifeStage.NEW
            # With if_fails="run", the dependent may also start after a failed task, even if a person has retried
            # that task since.
            is_revived = each in self.revived or (each in children and self._owners[each][0] in self.revived)
            may_fail = if_fails == "run" and (state in TERMINAL or is_revived)
            if state is not LifeStage.EXECUTED and not may_fail:
                return f"{id_text(task_id)} starts, and {id_text(each)} before it is {state.value}"
        if children:
            self._reached.add("dependent of a flow starts")
            if not self._merged.isdisjoint(parents_in(before)):
                self._reached.add("dependent of a merged task's flow starts")
        if before:
            self._reached.add(f"dependent starts: {if_fails or 'wait'}")
        return ""

    def failed(self, task_id: TaskId) -> bool:
        """Whether the task will not start by itself, because a task that it waits for has failed or is lost."""
        after = self._before[task_id][0]
        lives = [self._lives.get(each) for each in (*after, *self._children_before(after))]
        return any(life is None or life.state in (LifeStage.DEAD, LifeStage.CANCELLED) for life in lives)

    def dependents(self) -> list[TaskId]:
        """Returns the dependents that have not ended."""
        return [
            each
            for each in self._before
            if (life := self._lives.get(each)) is None or life.state not in TERMINAL
        ]
