"""Tasks that somebody has cancelled while this node runs them (pure).

The ledger knows them, too, and cancels each task that would run again (``Cancel.running``). But a worker may give a
task back that it has not started, and the claim is still valid. Then this node must not hand the task to another
worker.
"""

from __future__ import annotations

from oncekeeper.dedup.ids import TaskId, ids_of
from oncekeeper.node.coordinator.base.messages import LedgerReads
from oncekeeper.node.coordinator.base.slices import TaskSlice
from oncekeeper.raft.ledger.commands import Outcome


class Stops:
    def __init__(self, ledger: LedgerReads) -> None:
        self._ledger = ledger
        self._stopped: set[TaskId] = set()
        """The cancelled tasks whose claim is still open."""

    def __bool__(self) -> bool:
        return bool(self._stopped)

    def add(self, task_id: TaskId) -> None:
        self._stopped.add(task_id)

    def holds(self, piece: TaskSlice) -> bool:
        return any(piece.holds(task_id) for task_id in self._stopped)

    def poll(self) -> None:
        """Forgets the tasks whose claim has ended. Call it at each event."""
        self._stopped = {
            task_id
            for task_id in self._stopped
            if self._ledger.classify(ids_of([task_id]))[0].outcome is Outcome.HELD
        }
