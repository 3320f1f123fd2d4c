"""The state of each task that is neither new nor executed (dedup/claims.py has the states).

A task is *new* if it has no state here and is not executed. A submit gives it no state. It gets one when it is
first claimed, rescheduled, cancelled, or replaced by another task.

Each id is in at most one of two maps, by the kind of its state. The states of tasks that have not ended are usually
few, and change often: ``unended`` keeps them as objects. The options ``unique`` and ``debounce`` let one task run
in place of its duplicates. The duplicates stay in ``unended`` until that task ends. They then count as executed if
that task was executed, and else as cancelled.

*Dead letters* (tasks that have failed, and run again only if a person says so) and cancelled tasks, such as those
that did not start before their deadline, may be millions, and hardly ever change: ``failed`` keeps their states as
bytes.
"""

from __future__ import annotations

from collections.abc import Sequence

from oncekeeper.dedup.claims import Cancelled, Closed, Dead, MergedTask, OpenClaim, Waiting, cut
from oncekeeper.dedup.failed import FailedMap
from oncekeeper.dedup.ids import Ids, TaskId
from oncekeeper.dedup.runmap import RunMap
from oncekeeper.dedup.suspects import Suspect

TaskValue = OpenClaim | Suspect | Waiting | Dead | Cancelled | Closed | MergedTask
"""A task's state, in this order: claimed (a node or remote worker may run it), in doubt (it may or may not have
taken effect), waiting for an attempt, a dead letter, cancelled, closed (a dead letter that was given up for good,
so that only a retry of its whole workflow can reopen it), or replaced by another task."""
FAILURES = (Dead, Cancelled)  # Closed is a kind of Cancelled


class TaskStates:
    def __init__(self) -> None:
        self.unended: RunMap[TaskValue] = RunMap()  # a map from ids to states
        self.failed = FailedMap()

    def get(self, task_id: TaskId) -> TaskValue | None:
        """Returns the task's state, or None if the task is new or executed. A dead or cancelled task that was
        forgotten because of its age counts as new."""
        value = self.unended.get(task_id)
        return self.failed.get(task_id) if value is None and self.failed.entries else value

    def spans(self, ids: Ids) -> Sequence[tuple[int, TaskValue | None]]:
        """Returns the states of ``ids`` in their order, as *spans*: (number of ids, their state as in ``get``).
        Neighbouring spans differ."""
        unended = self.unended.spans(ids)
        if not self.failed.entries:
            return unended
        if len(unended) == 1:
            return self.failed.spans(ids) if unended[0][1] is None else unended
        spans: list[tuple[int, TaskValue | None]] = []
        for part, count, value in cut(ids, unended):
            spans += self.failed.spans(part) if value is None else ((count, value),)
        return spans

    def change(self, ids: Ids, old: TaskValue | None, new: TaskValue | None) -> None:
        """Changes the state of ``ids``, which all have the state ``old``. None stands for no state."""
        if isinstance(old, FAILURES):
            self.failed.remove(ids)
        if new is not None and not isinstance(new, FAILURES):
            self.unended.set(ids, new)
            return
        if old is not None:
            self.unended.remove(ids)
        if new is not None:
            self.failed.add(ids, new)
