"""The ids of the tasks that schedules submit."""

from __future__ import annotations

from typing import Final

from oncekeeper.dedup.ids import keyed_id

_NAMESPACE: Final = "@schedule"
"""``keyed_id`` makes a task id by hashing a queue's name and an idempotency key. Schedules pass this text as the
queue's name. No queue can have this name, so no user's key makes the id of a schedule's task."""


def firing_id(name: str, at_ms: int, era: int = 0) -> bytes:
    """Returns the id of the task that the schedule ``name`` submits for the wall-clock time ``at_ms`` (a
    *firing*). Every node computes the same id, so the task runs once even if two leaders submit it.

    ``era``: how often the schedule was moved back to a time before its last firing, because the wall clock was set
    back. A time that has fired already then gets a new id, and so can fire again. The cluster's replicated state
    has the era (raft/ledger/leaps.py)."""
    return keyed_id(_NAMESPACE, f"{at_ms}.{era} {name}" if era else f"{at_ms} {name}")
