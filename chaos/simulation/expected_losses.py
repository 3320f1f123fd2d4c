"""Checks what happens to tasks whose attempts were lost in a crash (invariant 18).

- A task that has killed a shared process never again kills a process with *neighbours* (other running tasks). So no
  innocent task becomes a dead letter, or needs a person, because of a neighbour's second crash.
- A crash of a neighbour uses up no retry: a task that fails once, and has one retry, is never a dead letter.
- A task does not start again after its last failure, if the ledger has heard of that failure.

These rules hold only for claims that were granted under a ledger version that records how attempts were lost.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection

from oncekeeper.chaos.recording import events as h
from oncekeeper.chaos.simulation.run_record import RunRecord
from oncekeeper.chaos.simulation.workload import FRAIL, RETRIES
from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.raft.ledger.commands import Fact, Result
from oncekeeper.worker.messages import Work

LOSSES = 18
"""The number of the invariant."""
LOST_MAX = 20
"""A task that has lost this many attempts becomes a dead letter, even if other tasks caused the crashes."""


class ExpectedLosses:
    def __init__(self, record: RunRecord) -> None:
        self._record = record
        self.since = 1 << 62
        """The first entry with a ledger version that records how attempts were lost."""
        self._crashes: set[tuple[TaskId, int]] = set()  # with the fence
        self._culprits: set[TaskId] = set()  # tasks whose crash their node has settled
        self._failures: dict[TaskId, set[int]] = defaultdict(set)  # the fences, since the last revival
        self._frail: set[TaskId] = set()  # tasks that must not become dead letters
        self._excused: set[TaskId] = set()
        self._raised: set[TaskId] = set()

    def started(self, work: Work, task_id: TaskId) -> None:
        if work.handler == FRAIL:
            self._frail.add(task_id)
        if work.attempt > LOST_MAX:
            self.excuse(task_id)
        if (failures := len(self._failures.get(task_id, ()))) > RETRIES[work.handler]:
            self._violated(task_id, f"starts after {failures} failures, the last that its handler allows")

    def fails_once(self, work: Work, task_id: TaskId) -> bool:
        """Whether the handler raises now. Each task of the handler "frail" raises the first time that it gets this
        far."""
        if work.handler != FRAIL or task_id in self._raised:
            return False
        self._raised.add(task_id)
        return True

    def crashed(self, work: Work, task_id: TaskId, neighbours: Collection[TaskId]) -> None:
        """The task kills its process, in which the neighbours are running."""
        self._crashes.add((task_id, work.fence))
        if task_id not in self._culprits:
            return
        self._record.reached.add("second crash")
        if neighbours:
            names = ", ".join(sorted(map(id_text, neighbours)))
            self._violated(task_id, f"kills a shared process again, and leaves {names} in doubt")

    def excuse(self, task_id: TaskId) -> None:
        """Allows the task to become a dead letter. The cluster cannot know that it is innocent, for example because
        it was alone in a process that died."""
        self._excused.add(task_id)

    def on(self, decision: h.Decision) -> None:
        if self._record.history.forgets:
            return
        task_id = decision.id
        match decision:
            case h.Revived():
                self._failures.pop(task_id, None)
            case h.Claimed(fence=fence) if fence < self.since:
                self.excuse(task_id)
            case h.Settled(fence=fence) | h.Testified(fence=fence) if fence < self.since:
                pass
            case h.Testified(fence=fence, fact=Fact.FAILED):
                self._failures[task_id].add(fence)
            case h.Settled(fence=fence, result=result):
                self._settled(task_id, fence, result)
            case _:
                pass

    def _settled(self, task_id: TaskId, fence: int, result: Result) -> None:
        if (task_id, fence) in self._crashes:
            self._culprits.add(task_id)
        if result is Result.RETRY:
            self._failures[task_id].add(fence)
        if result is Result.DEAD and task_id in self._frail and task_id not in self._excused:
            self._violated(task_id, "is a dead letter, although it has failed once at most, and has a retry")

    def _violated(self, task_id: TaskId, text: str) -> None:
        self._record.violated(LOSSES, f"{id_text(task_id)} {text}", task_id)
