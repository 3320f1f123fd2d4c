"""Converts delays and due times, as people write them, to milliseconds.

A task can be delayed by a duration, or until a time, of at most 366 days. A duration is turned into a time at once,
with the clock of the submitting machine. Nodes compare that time with their own clocks.
"""

from __future__ import annotations

import time
from datetime import datetime

from oncekeeper.errors import InvalidTask
from oncekeeper.message.envelope import EPOCH, MS, THENS, parse_time
from oncekeeper.text.cutting import quoted
from oncekeeper.text.units import UNIT_MS
from oncekeeper.text.units import Duration as Duration
from oncekeeper.text.units import duration_ms as duration_ms

DUE_MS_MAX = 366 * 86_400_000
"""How far in the future a due time may be when the task is submitted."""
DUE_RULE = "must lie at most 366 days ahead"

Delay = Duration


def wall_ms() -> int:
    """Returns the time of the machine's wall clock, in milliseconds of the epoch."""
    return time.time_ns() // 1_000_000


def duration_text(milliseconds: int) -> str:
    """Returns the duration in the largest unit that gives a whole number: ``90m``, not ``1h30m``."""
    for unit in ("d", "h", "m", "s"):
        if milliseconds % UNIT_MS[unit] == 0 and milliseconds:
            return f"{milliseconds // UNIT_MS[unit]}{unit}"
    return f"{milliseconds}ms"


def delay_ms(delay: Delay) -> int:
    """Returns a delay in milliseconds. Raises InvalidTask with the rule."""
    try:
        ms = duration_ms(delay)
    except ValueError as error:
        raise InvalidTask("delay", str(error)) from None
    if not 0 <= ms <= DUE_MS_MAX:
        raise InvalidTask("delay", f"must be from 0 to 366 days, not {delay}")
    return ms


def due_ms(due: datetime | str, now_ms: int) -> int:
    """Returns a due time in milliseconds of the epoch. Raises InvalidTask without a zone, or above 366 days ahead.

    A time in the past is accepted: the task then runs at once.
    """
    if isinstance(due, str):
        at_ms = parse_time(due, "due")
    elif not isinstance(due, datetime):
        raise InvalidTask("due", f"must be a datetime with a time zone, not {due!r}")
    elif due.tzinfo is None or due.utcoffset() is None:
        raise InvalidTask(
            "due",
            f"{due.isoformat()} names no time zone, so that nobody knows which moment it is: give it a tzinfo, "
            "such as ZoneInfo('Europe/Berlin') or UTC",
        )
    else:
        at_ms = max(1, (due - EPOCH) // MS)
    if at_ms > now_ms + DUE_MS_MAX:
        raise InvalidTask("due", f"{DUE_RULE}, not {due}")
    return at_ms


def check_chosen(
    delay: Delay | None, due: datetime | str | None, then: str | None, name: str = "then"
) -> None:
    """Raises InvalidTask for options that contradict each other. ``name``: what the caller calls ``then``."""
    if delay is not None and due is not None:
        raise InvalidTask("delay", "goes with no due: a task has one time")
    if then is not None and then not in THENS:
        raise InvalidTask(name, f"must be one of {', '.join(THENS)}, not {quoted(then, 40)}")
    if then is not None and delay is None and due is None:
        raise InvalidTask(name, "says what happens when a delayed task is due: give delay or due with it")


def time_chosen(delay: Delay | None, due: datetime | str | None, now_ms: int) -> int:
    """Returns the due time in milliseconds of the epoch; 0 if neither delay nor due was given."""
    if delay is not None:
        return now_ms + delay_ms(delay)
    return due_ms(due, now_ms) if due is not None else 0
