"""Claimed tasks that must not start, because somebody has cancelled them or their further attempts (no I/O).

The *ledger* (the cluster's replicated record of tasks) knows of the cancel, too, and allows such a task no further
attempt. But the *claim*, the right of this node or a remote worker to run the task, is still open. A worker may
give back a task that it has not started, and normally another worker then gets it under the same claim. For these
tasks that must not happen. Nor may they start if the cancel arrives before the answer to the claim.
"""

from __future__ import annotations

from oncekeeper.dedup.ids import TaskId, ids_of
from oncekeeper.node.coordinator.base.messages import LedgerReads
from oncekeeper.node.coordinator.base.slices import TaskSlice
from oncekeeper.raft.ledger.answers import Outcome


class Stops:
    def __init__(self, ledger: LedgerReads) -> None:
        self._ledger = ledger
        self._stopped: set[TaskId] = set()
        """The ids of the tasks that must not start. Each stays here until ``poll`` finds that its claim has
        ended."""

    def __bool__(self) -> bool:
        return bool(self._stopped)

    def add(self, task_id: TaskId) -> None:
        self._stopped.add(task_id)

    def holds(self, piece: TaskSlice) -> bool:
        """Whether at least one task of the piece (a part of a batch, or joined tasks) must not start. The
        caller then gives back the claim of the whole piece. The ledger cancels the stopped tasks, and the others
        can be claimed again."""
        return any(piece.holds(task_id) for task_id in self._stopped)

    def poll(self) -> None:
        """Forgets the tasks whose claim has ended: our replica of the ledger no longer has them as HELD (claimed).
        Call it at each event. Even with a lagging replica, no task is forgotten too early. A task is added only
        when our replica shows its cancel, so the replica shows the claim by then, even if the claim's answer has
        not come."""
        self._stopped = {
            task_id
            for task_id in self._stopped
            if self._ledger.classify(ids_of([task_id]))[0].outcome is Outcome.HELD
        }
