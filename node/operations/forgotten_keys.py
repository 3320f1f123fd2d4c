"""Tells whether a task may have run although the ledger has no record of that.

The ledger forgets the run of a task with an idempotency key after ``keys_keep_ms``, while the task log may keep
its message for longer. The owner of its partition puts so old a task in doubt. A reschedule or a retry would give
it a new place that looks young, so they must refuse it.
"""

from __future__ import annotations

from oncekeeper.dedup.ids import TaskId
from oncekeeper.message.envelope import TaskBatch
from oncekeeper.raft.ledger.ledger import Ledger


def remembered_since_ms(ledger: Ledger, now_ms: int) -> int:
    """Returns the time of the wall clock from which on the ledger knows of every run; 0 if it has forgotten none.
    ``now_ms``: the wall clock."""
    return now_ms - ledger.keys_kept_ms if ledger.keys_kept_ms else 0


def may_be_forgotten(task_id: TaskId, message: TaskBatch, since_ms: int) -> bool:
    """Whether the task was due before ``since_ms``, which ``remembered_since_ms`` has returned, and has an id whose
    run the ledger forgets."""
    return isinstance(task_id, bytes) and max(message.due_ms, message.submitted_ms) < since_ms
