"""Computes the earliest time at which each task may start, from the answers that clients got about its due time."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from oncekeeper.chaos.invariants.task_life import TERMINAL, LifeStage, TaskLife
from oncekeeper.dedup.ids import TaskId

# The possible answers to a client's reschedule.
MOVED = "moved"
REFUSED = "refused"
UNKNOWN = "unknown"


@dataclass
class _Due:
    """When a task is due. If clients cannot know which reschedule won, there are several possible times."""

    times: set[int]
    asked: dict[int, int] = field(default_factory=dict)
    """The requested due times whose outcome is not known yet, by the number of the request."""
    mixed: set[int] = field(default_factory=set)
    """Requests that overlapped with another one, so that their order is not known."""


class ExpectedStarts:
    def __init__(self, lives: Mapping[TaskId, TaskLife], reached: set[str]) -> None:
        """``lives``: the life of each task. This class adds to ``reached`` the situations that the run has
        reached."""
        self._lives = lives
        self._reached = reached
        self._due: dict[TaskId, _Due] = {}
        self._numbers = 0
        self.cut_short: set[TaskId] = set()
        """Tasks with a cancel or a reschedule whose outcome is unknown."""
        self.far: list[TaskId] = []
        """Tasks whose messages say that they are due in an hour."""
        self.lapsed: set[str] = set()
        """The nodes whose partitions were taken away, because they were silent."""
        self._stored_after_end: dict[TaskId, str] = {}  # by which node
        self._stored_after_move: set[TaskId] = set()

    def stored(self, node: str, ids: Iterable[TaskId], due_ms: int) -> None:
        """The node has written rows for these tasks into the store of delayed tasks."""
        for task_id in ids:
            if (life := self._lives.get(task_id)) is not None and life.state in TERMINAL:
                self._stored_after_end[task_id] = node
            if not self.waits_for_long(task_id) and 0 < self.earliest_ms(task_id) < due_ms:
                self._stored_after_move.add(task_id)

    def was_stored_late(self, task_id: TaskId) -> bool:
        """Whether the task got a row in a race that leaves it to the leader (node/leader/delay_cleaner.py)."""
        return task_id in self._stored_after_move or self._stored_after_end.get(task_id) in self.lapsed

    def submitted(self, task_id: TaskId, due_ms: int) -> None:
        self._due.setdefault(task_id, _Due({due_ms}))

    def earliest_ms(self, task_id: TaskId) -> int:
        """Returns the earliest time at which the task may start; 0: at once."""
        return min(self._possible_ms(task_id))

    def latest_ms(self, task_id: TaskId) -> int:
        """Returns when the task is surely due; 0: at once."""
        return max(self._possible_ms(task_id))

    def _possible_ms(self, task_id: TaskId) -> tuple[int, ...]:
        due = self._due.get(task_id)
        return (*due.times, *due.asked.values()) if due is not None else (0,)

    def exactly_ms(self, task_id: TaskId) -> int:
        """Returns when the task is due, or 0 if that is not sure."""
        due = self._due[task_id]
        return min(due.times) if len(due.times) == 1 and not due.asked else 0

    def waits_for_long(self, task_id: TaskId) -> bool:
        """Whether the task is cancelled, and its message says that it is due long after the run."""
        life = self._lives.get(task_id)
        return task_id in self.far and life is not None and life.state is LifeStage.CANCELLED

    def asked(self, task_id: TaskId, due_ms: int) -> int:
        due = self._due[task_id]
        self._numbers += 1
        if due.asked:
            due.mixed.update(due.asked, (self._numbers,))
        due.asked[self._numbers] = due_ms
        return self._numbers

    def told(self, task_id: TaskId, number: int, what: str) -> None:
        """Records the node's answer to a reschedule. A request without an answer may still take effect later."""
        due = self._due[task_id]
        wanted = due.asked.pop(number)
        if what == MOVED and number not in due.mixed:
            due.times = {wanted}
        elif what != REFUSED:
            due.times.add(wanted)
        self._reached.add(f"reschedule {what}")

    def revived(self, task_id: TaskId) -> None:
        """The task was retried. It may start at any time, until a later reschedule is acknowledged."""
        if (due := self._due.get(task_id)) is not None:
            due.times = {0}
            due.mixed.update(due.asked)
