"""Decides from which time a schedule goes on after the leader's clock has leapt (no I/O).

Nobody can tell which of two clocks is the right one. So a schedule follows the present clock, and remembers how far
it came by the others (raft/ledger/leaps.py):

- If the clock is far behind the schedule, the schedule goes back to it. If the clock had leapt over the present
  before, the schedule goes back to where it stood then, and ``catch_up`` decides about the times since.
- If the clock is again one that the schedule has left, the schedule goes on where it was by that clock. Otherwise a
  clock that shows 1970 for a minute would make ``catch_up`` repeat today's runs.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from oncekeeper.raft.ledger.leaps import STEP_MS_MAX
from oncekeeper.raft.ledger.records import Leap, Schedule, ScheduleClock

SKEW_MS: Final = 1_000
"""A clock that was known to be ahead must come back so exactly. Otherwise its times have come, and fire again."""


def is_far_ahead(schedule: Schedule, wall_ms: int) -> bool:
    return schedule.last_ms - wall_ms > STEP_MS_MAX


def most_agree(schedule: Schedule, clocks: Collection[int | None]) -> bool:
    """Whether the schedule is far ahead of most of these clocks; None: a clock that is not known. Otherwise only
    the leader's clock may be wrong, and the schedule would repeat runs that were on time."""
    return 2 * sum(each is not None and is_far_ahead(schedule, each) for each in clocks) > len(clocks)


def goes_on_after(schedule: Schedule, clock: ScheduleClock, wall_ms: int, ledger_ms: int) -> int:
    """Returns the time after which the schedule must go on. That is ``schedule.last_ms`` unless the clock has
    leapt."""
    begin_ms = _back_to(schedule, clock, wall_ms) if is_far_ahead(schedule, wall_ms) else schedule.last_ms
    later = [leap for leap in clock.leaps if leap.left_ms > begin_ms]
    left_ms = max((leap.left_ms for leap in later if _is_back(leap, wall_ms, ledger_ms)), default=0)
    if not left_ms:
        return begin_ms
    # If the schedule has been further still, the times up to now may have fired then. So none is caught up.
    is_furthest = left_ms == max(schedule.last_ms, *(leap.left_ms for leap in later))
    return left_ms if is_furthest else max(left_ms, wall_ms)


def _back_to(schedule: Schedule, clock: ScheduleClock, wall_ms: int) -> int:
    if schedule.fired_ms - wall_ms <= STEP_MS_MAX:  # it was only changed or resumed by a clock that was ahead
        return max(wall_ms, schedule.fired_ms)
    for gap in clock.leaps[-1:]:
        if schedule.since_ms <= gap.left_ms <= wall_ms + STEP_MS_MAX and wall_ms < gap.missed_until_ms:
            return gap.left_ms
    return wall_ms


def _is_back(leap: Leap, wall_ms: int, ledger_ms: int) -> bool:
    """Whether the present clock is not behind the one that the schedule has left. Ledger time is never faster than
    real time, so that clock shows at least so much more by now."""
    former_ms = leap.left_ms + ledger_ms - leap.at_ms
    return former_ms - wall_ms <= (SKEW_MS if leap.was_ahead else STEP_MS_MAX)
