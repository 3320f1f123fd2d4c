"""The ids of the tasks that schedules submit."""

from __future__ import annotations

from typing import Final

from oncekeeper.dedup.ids import keyed_id

_NAMESPACE: Final = "@schedule"  # no queue can have this name, so no user's key makes the id of a firing


def firing_id(name: str, at_ms: int, era: int = 0) -> bytes:
    """Returns the id of a firing's task. It is made of nothing but (schedule, time), and of the schedule's
    era (raft/ledger/leaps.py)."""
    return keyed_id(_NAMESPACE, f"{at_ms}.{era} {name}" if era else f"{at_ms} {name}")
