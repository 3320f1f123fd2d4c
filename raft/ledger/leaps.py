"""Lets a schedule follow a wall clock that has jumped.

A schedule fires (submits its task) only for times after its *last time* (wall clock). That is the later of two: the
last due time that has fired or was left out (``fired_ms``), and the time from which it was started, resumed or
moved (``since_ms``). So no time fires twice. But if the clock was far ahead and is then corrected, the last time
lies in the future, and nothing would fire before that time. So the leader may *move* the last time
(node/leader/schedule_clock.py decides where to). A move back to before a time that has fired begins a new *era* of
the schedule, whose tasks have other ids: the times that have fired too early fire again when they come.

The *ledger* (the cluster's replicated state) remembers each schedule's latest *leaps*: its moves, and its gaps of
missed times. A ``Leap`` has the last time before it (``left_ms``), the end of a gap (``missed_until_ms``; 0 for a
move), and when it happened by the ledger's own clock, which does not jump with the wall clock. From these the
leader computes the earliest time that the wall clock would show by now without the jump. So it notices if the wall
clock returns to that former setting.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from oncekeeper.raft.ledger.answers import Done, Stale
from oncekeeper.raft.ledger.commands import MoveSchedule
from oncekeeper.raft.ledger.events import ScheduleChanged
from oncekeeper.raft.ledger.input_checks import check_name, check_number
from oncekeeper.raft.ledger.records import Leap, ScheduleClock
from oncekeeper.raft.ledger.state import LedgerState

LEAPS_SINCE: Final = 8
"""The first version of the ledger's rules that has leaps."""
STEP_MS_MAX: Final = 5 * 60_000
"""A schedule is moved back only if its last time is more than this ahead of the wall clock. Otherwise it waits
until the clock has passed that time. And only a longer gap of missed times counts as a leap."""
LEAPS_MAX: Final = 16
"""How many leaps of each schedule are remembered."""
TIME_MS_MAX: Final = 2**47
"""The latest time that the ledger takes for a schedule, or as a task's new due time: the year 6429. Python's dates
end at 9999."""


def clock_of(state: LedgerState, name: str) -> ScheduleClock:
    return state.schedule_clocks.get(name) or ScheduleClock()


def note_gap(state: LedgerState, name: str, last_ms: int, at_ms: int) -> None:
    """Notes a gap: the schedule has missed its due times between its last time (``last_ms``) and the one that has
    come now (``at_ms``). Only a gap of more than STEP_MS_MAX is noted. The clock may have jumped, or the cluster
    was down."""
    if state.version >= LEAPS_SINCE and at_ms - last_ms > STEP_MS_MAX:
        _note(state, name, Leap(last_ms, state.now_ms, at_ms), clock_of(state, name).era)


def move_schedule(state: LedgerState, command: MoveSchedule) -> Done | Stale:
    """Moves the last time from ``from_ms`` to ``to_ms``. Stale: nothing was moved, because the schedule has changed
    since the leader looked, or a new era cannot begin yet."""
    check_name("name", command.name)
    check_number("to_ms", command.to_ms, 1, TIME_MS_MAX)
    name = command.name
    known = state.schedules.get(name)
    if known is None or known.revision != command.revision or known.last_ms != command.from_ms:
        return Stale()
    fires_again = known.fired_ms > command.to_ms
    if fires_again and any(each == name for each, _ in state.firings):
        # ``state.firings`` has a task of this schedule that has fired, but may not be in the task log yet. Its id
        # is computed from the era. If that changed now, a leader could append the task again under another id, and
        # it would run twice.
        return Stale()
    clock = clock_of(state, name)
    # The wall clock may later jump to its former setting again. The leader then moves the last time forward again,
    # in the same era. Normally the leader assumes such a return if the clock is at most STEP_MS_MAX behind what the
    # former clock must show by now. ``was_ahead`` narrows that margin to one second. It is set if this move goes
    # back into the gap of the last leap, which shows that the former clock had wrongly jumped ahead, perhaps by
    # little more than STEP_MS_MAX. With the wide margin, the leader could mistake the corrected clock for the wrong
    # one, and the times that have fired too early would not fire again.
    was_ahead = any(gap.left_ms <= command.to_ms < gap.missed_until_ms for gap in clock.leaps[-1:])
    _note(state, name, Leap(known.last_ms, state.now_ms, was_ahead=was_ahead), clock.era + fires_again)
    fired_ms = 0 if fires_again else known.fired_ms
    state.schedules[name] = replace(known, revision=state.index, since_ms=command.to_ms, fired_ms=fired_ms)
    # ``set_aside`` may have an earlier form of the schedule, in case a deploy is rolled back. Drop it, because its
    # times are by the former clock.
    state.set_aside.pop(name, None)
    state.events.append(ScheduleChanged(name))
    return Done()


def _note(state: LedgerState, name: str, leap: Leap, era: int) -> None:
    state.schedule_clocks[name] = ScheduleClock(era, (*clock_of(state, name).leaps, leap)[-LEAPS_MAX:])
