"""The ids of the tasks that schedules submit."""

from __future__ import annotations

from typing import Final

from oncekeeper.dedup.ids import keyed_id

_NAMESPACE: Final = "@schedule"
"""``keyed_id`` hashes a queue's name and an idempotency key, and this stands in place of the name. No queue can
have this name, so no user's key makes the id of a schedule's task."""


def firing_id(name: str, at_ms: int, era: int = 0) -> bytes:
    """Returns the id of the task that the schedule ``name`` submits for the wall-clock time ``at_ms`` (a
    *firing*). Every node computes the same id, so the task runs once even if two leaders submit it.

    ``era``: how often the schedule has followed a clock that was set back to a time before its last firing. A time
    that comes again then gets a new id. The cluster's replicated state has the era (raft/ledger/leaps.py)."""
    return keyed_id(_NAMESPACE, f"{at_ms}.{era} {name}" if era else f"{at_ms} {name}")
