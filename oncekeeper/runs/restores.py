"""Tells which steps may have run in the time that a restore of the cluster has lost (pure).

A restored run goes on from the time of the backup, so it starts steps that nobody knows to have run. A step's key
has its run's *birth*, which begins with the second in which the run, or its topmost parent, was submitted. After a
recovery, task ids begin at its time (node/recovery/recovery.py). So a worker needs only a key and a new id.
"""

from __future__ import annotations

from typing import Final

from oncekeeper.dedup.ids import Ids
from oncekeeper.runs.names import STEP_KEY, digest, parent_in

IDS_A_SECOND: Final = 1 << 20
"""More ids than any cluster gives out in a second on average. So (seconds since the epoch) times this number is
above all ids that were given out before that time."""
DOUBT_S: Final = 35 * 86_400
"""How long after a restore the steps of older runs are in doubt."""


def birth_of(key: str, submitted_ms: int, chance: str) -> str:
    """``key``: that of the run. A child gets the same birth again after a restore, so its steps keep their ids."""
    if (parent := parent_in(key)) is None:
        return f"{submitted_ms // 1000:x}-{chance}"
    return f"{_second_in(parent.birth):x}-{digest(key, b'').hex()[:12]}"


def may_have_run(key: str, new_id: Ids, now_ms: int) -> bool:
    """Whether this is the key of a step whose run is older than a recent restore."""
    restored_s = new_id.runs[0][0] // IDS_A_SECOND if new_id.runs else 0
    if not key.startswith(STEP_KEY) or abs(now_ms // 1000 - restored_s) > DOUBT_S:
        return False
    return _second_in(key.partition("/")[2].partition("/")[0]) < restored_s


def _second_in(birth: str) -> int:
    """0 for a birth of release 0.3.0, which is only random."""
    second, dash, _ = birth.partition("-")
    try:
        return int(second, 16) if dash else 0
    except ValueError:
        return 0
